//! The mutation fuzzer behind every `fuzz_` test. Other crates include this file with `#[path]`, in tests only.
//!
//! Random bytes fail a parser's first check, so bolero's input is not parsed. It selects a valid seed and a few edits.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// At least one in this many mutated inputs must be accepted. Otherwise the target tests only error paths.
const ACCEPTED_ONE_IN: usize = 20;

/// The tolerated shortfall of accepted inputs, so that a short run does not fail by chance.
const ACCEPTED_SLACK: usize = 5;

/// Maximum length of a fragment that is copied from a seed.
const FRAGMENT_BYTES_MAX: usize = 32;

/// Runs a [`Fuzzer`] for half a second, or for `BOLERO_RANDOM_TEST_TIME_MS`. This is a macro because bolero names a
/// target after the function that contains `check!`.
macro_rules! fuzz_target {
    ($seeds:expr, $vocabulary:expr, $check:expr $(,)?) => {{
        let target = bolero::check!().with_test_time(std::time::Duration::from_millis(500));
        let mut fuzzer = std::panic::AssertUnwindSafe($crate::fuzzer::Fuzzer::new($seeds, $vocabulary, $check));
        // An input is only a few edits away from a seed, so shrinking would add little.
        target.with_shrink_time(std::time::Duration::ZERO).for_each(|choices: &[u8]| fuzzer.run(choices));
        fuzzer.assert_enough_accepted();
    }};
}
pub(crate) use fuzz_target;

/// Passes mutated seeds to a check, and counts how many it accepts.
pub(crate) struct Fuzzer<F> {
    seeds: Vec<Vec<u8>>,
    /// The vocabulary and the words of the seeds.
    tokens: Vec<Vec<u8>>,
    check: F,
    mutated: usize,
    accepted: usize,
}

impl<F: FnMut(&[u8]) -> bool> Fuzzer<F> {
    /// Creates a fuzzer. `vocabulary` lists tokens, separated by spaces. `check` asserts the properties and returns
    /// whether the parser accepted the input, which it must for every seed.
    pub(crate) fn new(seeds: impl IntoIterator<Item: AsRef<[u8]>>, vocabulary: &str, mut check: F) -> Self {
        let seeds: Vec<Vec<u8>> = seeds.into_iter().map(|seed| seed.as_ref().to_vec()).collect();
        for seed in &seeds {
            assert!(check(seed), "a seed was rejected: {}", seed.escape_ascii());
        }
        let words = seeds.iter().flat_map(|seed| seed.split(|byte| !is_word_byte(byte)));
        let mut tokens: Vec<_> = words.chain(vocabulary.split(' ').map(str::as_bytes)).map(<[u8]>::to_vec).collect();
        tokens.sort();
        tokens.dedup();
        Self { seeds, tokens, check, mutated: 0, accepted: 0 }
    }

    /// Checks the input that `choices` describes.
    pub(crate) fn run(&mut self, choices: &[u8]) {
        let Some((&[seed, count], edits)) = choices.split_first_chunk::<2>() else { return };
        let seed = &self.seeds[usize::from(seed) % self.seeds.len()];
        let mut input = seed.clone();
        // Half of the inputs get one edit, a quarter get two, and so on.
        for edit in edits.as_chunks::<6>().0.iter().take(1 + count.trailing_zeros() as usize) {
            self.edit(&mut input, *edit);
        }

        if input == *seed {
            return;
        }

        let is_accepted = catch_unwind(AssertUnwindSafe(|| (self.check)(&input))).unwrap_or_else(|panic| {
            eprintln!("failing input: {}", input.escape_ascii());
            resume_unwind(panic)
        });
        self.mutated += 1;
        self.accepted += usize::from(is_accepted);
    }

    /// Fails if too few of the mutated inputs were accepted.
    pub(crate) fn assert_enough_accepted(&self) {
        eprintln!("accepted {} of {} mutated inputs", self.accepted, self.mutated);
        assert!((self.accepted + ACCEPTED_SLACK) * ACCEPTED_ONE_IN >= self.mutated, "too few inputs were accepted");
    }

    fn edit(&self, input: &mut Vec<u8>, [kind, value, at_low, at_high, pick_low, pick_high]: [u8; 6]) {
        let at = usize::from(u16::from_le_bytes([at_low, at_high])) % (input.len() + 1);
        let pick = usize::from(u16::from_le_bytes([pick_low, pick_high]));
        let (before, after) = input.split_at(at);
        let token = &self.tokens[pick % self.tokens.len()];
        let donor = &self.seeds[usize::from(value) % self.seeds.len()];
        let (start, end, replacement) = match kind % 8 {
            0 => (at, at + 1, vec![after.first().unwrap_or(&0) ^ (1 << (value % 8))]),
            1 => (at, at + 1, vec![value]),
            2 => (at, at + 1, vec![[0, 1, 0x7f, 0x80, 0xff][pick % 5]]),
            3 => (at, at + 1 + pick % 8, Vec::new()),
            4 => {
                let length = 1 + usize::from(kind / 8) % FRAGMENT_BYTES_MAX;
                (at, at, donor.iter().skip(pick % (donor.len() + 1)).take(length).copied().collect())
            }
            5 => (at, at, token.clone()),
            _ => {
                let start = at - before.iter().rev().take_while(|byte| is_word_byte(byte)).count();
                (start, at + after.iter().take_while(|byte| is_word_byte(byte)).count(), token.clone())
            }
        };
        *input = [&input[..start], replacement.as_slice(), &input[end.min(input.len())..]].concat();
    }
}

fn is_word_byte(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}
