//! The time and memory that the regular expressions of one filter may take together.
//!
//! Compilation time depends mostly on character classes: each expands to as many as a thousand ranges and takes half a
//! millisecond when case-insensitive. Classes are therefore counted before compiling.

use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::WhichCaptures;

/// Maximum compiled size of all regular expressions in a filter, in bytes. Allows the longest alternation that fits in a
/// filter, but not nested repetitions.
pub const REGEX_BYTES_MAX: usize = 2 << 20;

/// Maximum size of the states that one expression caches while it matches. A larger expression matches without them.
const MATCH_CACHE_BYTES_MAX: usize = 64 << 10;

/// Maximum number of regular expressions and character classes in a filter. Compiling this many takes at most 30 ms,
/// and typical filters have only a few.
pub(super) const COMPLEXITY_MAX: usize = 64;

/// The memory that the regular expressions of a filter have taken so far.
#[derive(Default)]
pub(super) struct RegexBudget {
    used_bytes: usize,
}

impl RegexBudget {
    /// Compiles an expression within the rest of the budget, or returns why that is not possible.
    pub(super) fn compile(&mut self, pattern: &str) -> Result<Regex, String> {
        let too_large =
            || format!("the compiled size of the filter's regular expressions exceeds {REGEX_BYTES_MAX} bytes");
        let config = Regex::config()
            .nfa_size_limit(Some(REGEX_BYTES_MAX - self.used_bytes))
            .hybrid_cache_capacity(MATCH_CACHE_BYTES_MAX)
            // Matching would take memory for each pair of a group and a state.
            .which_captures(WhichCaptures::Implicit)
            // These engines only find groups faster, and have their own memory.
            .onepass(false)
            .backtrack(false);
        let regex = Regex::builder().configure(config).build(pattern).map_err(|error| match error.syntax_error() {
            Some(syntax) => syntax.to_string().lines().last().unwrap_or_default().trim().to_owned(),
            None => too_large(),
        })?;
        self.used_bytes += regex.memory_usage();
        if self.used_bytes > REGEX_BYTES_MAX { Err(too_large()) } else { Ok(regex) }
    }
}

/// Counts one for the expression plus one per character class, such as `[…]`, `\w` or `\pL`.
pub(super) fn regex_complexity(text: &str) -> usize {
    let mut classes = 0;
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        let is_class = match byte {
            b'[' => true,
            b'\\' => bytes.next().is_some_and(|escaped| b"pPwWdDsS".contains(&escaped)),
            _ => false,
        };
        classes += usize::from(is_class);
    }
    1 + classes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_share_one_budget() {
        let mut budget = RegexBudget::default();
        let accepted = (0..COMPLEXITY_MAX).take_while(|_| budget.compile("a{10000}").is_ok()).count();
        assert!((1..8).contains(&accepted), "{accepted}");
    }

    #[test]
    fn ordinary_expressions_fit_the_budget() {
        let mut budget = RegexBudget::default();
        let names: Vec<String> = (0..1000).map(|number| format!("web-{number}-eu")).collect();
        assert!(budget.compile(&format!("^({})$", names.join("|"))).unwrap().is_match("web-999-eu"));
        for _ in 0..16 {
            assert!(budget.compile(r"(?i)^web-\w+$").unwrap().is_match("WEB-7"));
        }
    }

    #[test]
    fn groups_take_no_memory_for_matching() {
        let regex = RegexBudget::default().compile(&"(a?)".repeat(4000)).unwrap();
        assert_eq!(regex.group_info().all_group_len(), 1);
    }

    #[test]
    fn complexity_counts_character_classes() {
        assert_eq!(regex_complexity(r"^web-[0-9]+\.\w+\[\\d$"), 3);
        // Three seconds of work in a request of 15 kB.
        assert_eq!(regex_complexity(&format!("(?i){}", r"\pL".repeat(5000))), 5001);
    }
}
