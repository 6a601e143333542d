//! Converts between a list of arguments and a command line for a POSIX shell. No I/O.

use std::path::Path;
use std::sync::OnceLock;

static PROGRAM: OnceLock<String> = OnceLock::new();

/// Returns the name by which printed commands call this program. Another crate may build it with further
/// protocols, which `harness` itself would not know.
#[must_use]
pub fn program() -> &'static str {
    PROGRAM.get().map_or("harness", String::as_str)
}

/// Makes [`program`] return the file name with which this process was started.
pub fn adopt_program_name() {
    let started_as = std::env::args_os().next().unwrap_or_default();
    if let Some(name) = Path::new(&started_as).file_name() {
        PROGRAM.get_or_init(|| name.to_string_lossy().into_owned());
    }
}

/// Joins `words` into one command line, quoted so that a POSIX shell splits it into the same words.
#[must_use]
pub fn line(words: &[String]) -> String {
    // shlex would also quote `,`, `=` and `%`, which are common in options and harmless in an argument.
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=@%+".contains(c);
    let quoter = shlex::Quoter::new().allow_nul(true);
    let quote = |word: &String| {
        if !word.is_empty() && word.chars().all(plain) {
            word.clone()
        } else {
            quoter.quote(word).expect("only a NUL byte is an error, and it is allowed").into_owned()
        }
    };
    words.iter().map(quote).collect::<Vec<_>>().join(" ")
}

/// Splits a command line written by [`line()`] into its words. Returns `None` if the line cannot be parsed.
#[must_use]
pub fn words(line: &str) -> Option<Vec<String>> {
    shlex::split(line)
}

/// Returns the command line of this process.
#[must_use]
pub fn own_command() -> String {
    line(&std::env::args().collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    #[test]
    fn words_are_quoted_for_the_shell() {
        let words = ["a b", "it's", "plain-1.5", ""].map(String::from);
        assert_eq!(super::line(&words), r#"'a b' "it's" plain-1.5 ''"#);
        assert_eq!(super::words(&super::line(&words)).as_deref(), Some(&words[..]));
        assert_eq!(super::words("'open"), None);
    }

    proptest::proptest! {
        #[test]
        fn any_words_are_read_back(words in proptest::collection::vec("(?s)[a'\"#$ \\\\\n.]{0,6}", 0..5)) {
            proptest::prop_assert_eq!(super::words(&super::line(&words)), Some(words));
        }
    }
}
