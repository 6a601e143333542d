//! Support for the instruction counts of `scripts/bench-gate`. The script runs each path by name under
//! Callgrind, which counts only the code called by [`counted_by_callgrind`], excluding setup and teardown.

use std::hint::black_box;

/// A bench's name, and a function that builds its input and calls [`count`].
pub(crate) type Path = (&'static str, fn());

#[inline(never)]
fn counted_by_callgrind(path: &mut dyn FnMut()) {
    path();
}

/// Runs `path` on `input` inside the counted region.
pub(crate) fn count<Input, Output>(input: Input, path: fn(Input) -> Output) {
    let (mut input, mut output) = (Some(input), None);
    counted_by_callgrind(&mut || output = black_box(&mut input).take().map(path));
    black_box(output);
}

/// Runs the path named on the command line, or lists all paths if none is named.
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
