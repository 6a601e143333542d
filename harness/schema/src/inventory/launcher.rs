//! A command that replaces ssh for starting programs on hosts. No I/O.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Placeholder for the host name.
const HOST: &str = "{host}";

/// A command that starts a program on a host and forwards its standard streams, such as `srun` or `kubectl
/// exec -i`. It is run without a shell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Launcher {
    text: String,
    words: Vec<String>,
}

impl Launcher {
    /// Returns the command line for `host`. The caller appends the program and its arguments.
    #[must_use]
    pub fn words(&self, host: &str) -> Vec<String> {
        self.words.iter().map(|word| word.replace(HOST, host)).collect()
    }
}

impl FromStr for Launcher {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let words = shlex::split(text).ok_or("it has an unclosed quote")?;
        // The placeholder must be in an argument; the first word names the launcher itself.
        if !words.iter().skip(1).any(|word| word.contains(HOST)) {
            return Err(format!(
                "no argument contains {HOST}; add it, as in 'srun --overlap -N1 -n1 -w {HOST}'"
            ));
        }
        Ok(Self { text: text.to_owned(), words })
    }
}

impl TryFrom<String> for Launcher {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Launcher> for String {
    fn from(launcher: Launcher) -> Self {
        launcher.text
    }
}

impl fmt::Display for Launcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_name_replaces_the_placeholder() {
        let launcher: Launcher = "sh -c 'exec ip netns exec \"n-{host}\" \"$@\"' {host}".parse().unwrap();
        assert_eq!(launcher.words("a"), ["sh", "-c", "exec ip netns exec \"n-a\" \"$@\"", "a"]);
        let written = serde_json::to_string(&launcher).unwrap();
        assert_eq!(serde_json::from_str::<Launcher>(&written).unwrap(), launcher);
    }

    #[test]
    fn a_launcher_without_a_host_is_refused() {
        for text in ["", "srun", "{host}", "srun '{host}"] {
            assert!(text.parse::<Launcher>().is_err(), "{text}");
        }
    }
}
