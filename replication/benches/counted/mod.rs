//! Shared code for the benches that count instructions. `scripts/bench-gate` runs each bench by name under
//! Callgrind. Only the code called by [`counted_by_callgrind`] is counted, so setup and teardown are
//! excluded.

use std::hint::black_box;

/// A bench's name, and a function that builds its input and calls [`count`].
pub(crate) type Path = (&'static str, fn());

#[inline(never)]
fn counted_by_callgrind(path: &mut dyn FnMut()) {
    path();
}

/// Runs the function `path` on `input`, so that Callgrind counts its instructions.
pub(crate) fn count<Input, Output>(input: Input, path: fn(Input) -> Output) {
    let mut input = Some(input);
    let mut output = None;
    counted_by_callgrind(&mut || output = black_box(&mut input).take().map(path));
    black_box(output);
}

/// Runs the bench named on the command line, or lists all benches if none is named.
pub(crate) fn main(paths: &[Path]) {
    let name = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    for (path, run) in paths {
        match &name {
            Some(name) if name == path => run(),
            Some(_) => {}
            None => println!("{path}"),
        }
    }
}
