//! Programs given on the command line or in the configuration: their argument lists and their processes.

pub use tribune_local::{OwnedChild, withhold_secrets};

/// With `with_shell`, joins the arguments into one command line for `$SHELL`.
pub fn words(words: &[String], with_shell: bool) -> Vec<String> {
    if !with_shell {
        return words.to_vec();
    }
    let shell = std::env::var("SHELL").ok().filter(|shell| !shell.is_empty());
    vec![shell.unwrap_or_else(|| "/bin/sh".into()), "-c".into(), words.join(" ")]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_arguments_are_joined_into_one_command() {
        let written = ["echo", "$X;", "ls"].map(str::to_owned);
        assert_eq!(words(&written, true)[1..], ["-c", "echo $X; ls"]);
        assert_eq!(words(&written, false), written);
    }
}
