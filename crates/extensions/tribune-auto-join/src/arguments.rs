//! The syntax of join strings: words separated by whitespace, with double quotes and backslash escapes inside them.

use std::collections::BTreeMap;

/// The `key=value` pairs of a join string that have not been taken yet.
pub(crate) struct JoinStringPairs(BTreeMap<String, String>);

impl JoinStringPairs {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut pairs = BTreeMap::new();
        for word in split_words(text)? {
            // The word may be part of a secret, so it is not shown.
            let (key, value) = word.split_once('=').ok_or("expected key=value; quote a value that contains spaces")?;
            if pairs.insert(key.to_owned(), value.to_owned()).is_some() {
                return Err(format!("the key {key:?} is given twice"));
            }
        }
        Ok(Self(pairs))
    }

    /// Takes a value. An empty one counts as not given.
    pub(crate) fn take(&mut self, key: &str) -> Option<String> {
        self.0.remove(key).filter(|value| !value.is_empty())
    }

    pub(crate) fn require(&mut self, key: &str) -> Result<String, String> {
        self.take(key).ok_or_else(|| format!("{key} is required"))
    }

    /// Rejects the keys that were not taken.
    pub(crate) fn finish(self) -> Result<(), String> {
        self.0.into_keys().next().map_or(Ok(()), |key| Err(format!("unknown key {key:?}")))
    }
}

pub(crate) fn split_words(text: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut is_quoted = false;
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match letter {
            '"' => {
                is_quoted = !is_quoted;
                word.get_or_insert_default();
            }
            '\\' if is_quoted => word.get_or_insert_default().extend(letters.next()),
            _ if letter.is_whitespace() && !is_quoted => words.extend(word.take()),
            _ => word.get_or_insert_default().push(letter),
        }
    }

    if is_quoted {
        return Err("a double quote is not closed".to_owned());
    }
    words.extend(word);
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_group_and_backslashes_escape() {
        assert_eq!(split_words(r#" a="b c"  d="\"\\" "" e=f=g"#).unwrap(), ["a=b c", r#"d="\"#, "", "e=f=g"]);
        assert!(split_words(r#"a="b\""#).is_err());
    }
}
