//! The parser for filter expressions. Errors include the position in the input.
//!
//! ```text
//! or    = and { "or" and }        and = not { "and" not }
//! not   = "not" not | "(" or ")" | match
//! match = selector ("==" | "!=" | ["not"] "contains" | ["not"] "matches") value
//!       | selector "is" ["not"] "empty"
//!       | value ["not"] "in" selector
//! selector = word { "." word | "[" quoted "]" }        value = quoted | number | word { "." word }
//! ```

use smol_str::SmolStr;

use super::token::{FilterToken, SpannedToken, tokenize};
use super::{FieldMatch, FieldSelector, FilterExpression, MatchOperator};

/// Maximum expression length in bytes: above any realistic filter, and low enough that parsing cannot be used for
/// denial of service.
pub const TEXT_BYTES_MAX: usize = 16 * 1024;

/// Maximum nesting depth of parentheses and negations. Each level uses a stack frame.
pub const DEPTH_MAX: usize = 64;

/// A syntax error in a filter expression.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterSyntaxError {
    /// The expression is longer than [`TEXT_BYTES_MAX`].
    #[error("the expression is longer than {TEXT_BYTES_MAX} bytes")]
    TooLong,
    /// The expression is nested more deeply than [`DEPTH_MAX`].
    #[error("1:{}: parentheses and negations are nested more than {DEPTH_MAX} deep", .at + 1)]
    TooDeep {
        /// The byte offset.
        at: usize,
    },
    /// An unexpected token.
    #[error("1:{} ({at}): expected {expected}", .at + 1)]
    Expected {
        /// The byte offset.
        at: usize,
        /// A description of the expected input.
        expected: &'static str,
    },
}

pub(super) fn parse(text: &str) -> Result<FilterExpression, FilterSyntaxError> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(FilterSyntaxError::TooLong);
    }
    let expected = "a word, a number, a closed string, a parenthesis, \"==\" or \"!=\"";
    let tokens = tokenize(text).map_err(|at| FilterSyntaxError::Expected { at, expected })?;
    let mut parser = FilterParser { tokens: &tokens, next: 0, end: text.len() };
    let expression = parser.parse_or(0)?;
    match parser.peek() {
        None => Ok(expression),
        Some(_) => Err(parser.expected("\"and\", \"or\" or the end")),
    }
}

struct FilterParser<'a> {
    tokens: &'a [SpannedToken<'a>],
    next: usize,
    end: usize,
}

/// The operand of an operator: a selector or a value.
enum Operand {
    /// A selector, with its text if it could also be a bare value (no brackets).
    Selector(FieldSelector, Option<String>),
    Value(String),
}

impl Operand {
    fn into_value(self) -> Option<String> {
        match self {
            Self::Selector(_, bare) => bare,
            Self::Value(value) => Some(value),
        }
    }
}

impl<'a> FilterParser<'a> {
    fn parse_or(&mut self, depth: usize) -> Result<FilterExpression, FilterSyntaxError> {
        let mut terms = vec![self.parse_and(depth)?];
        while self.take_word("or") {
            terms.push(self.parse_and(depth)?);
        }
        Ok(one_or(terms, FilterExpression::Any))
    }

    fn parse_and(&mut self, depth: usize) -> Result<FilterExpression, FilterSyntaxError> {
        let mut terms = vec![self.parse_not(depth)?];
        while self.take_word("and") {
            terms.push(self.parse_not(depth)?);
        }
        Ok(one_or(terms, FilterExpression::All))
    }

    fn parse_not(&mut self, depth: usize) -> Result<FilterExpression, FilterSyntaxError> {
        if depth > DEPTH_MAX {
            return Err(FilterSyntaxError::TooDeep { at: self.position() });
        }
        if self.take_word("not") {
            return Ok(FilterExpression::Not(Box::new(self.parse_not(depth + 1)?)));
        }
        if self.take_sign("(") {
            let inner = self.parse_or(depth + 1)?;
            return if self.take_sign(")") { Ok(inner) } else { Err(self.expected("\")\"")) };
        }
        Ok(FilterExpression::Match(self.parse_comparison()?))
    }

    fn parse_comparison(&mut self) -> Result<FieldMatch, FilterSyntaxError> {
        let operand = self.parse_operand()?;
        let negated = self.take_word("not");
        if self.take_word("in") {
            let value = operand.into_value().ok_or_else(|| self.expected("a value before \"in\""))?;
            let Operand::Selector(selector, _) = self.parse_operand()? else {
                return Err(self.expected("a selector after \"in\""));
            };
            return Ok(FieldMatch { selector, operator: MatchOperator::Contains(value), negated });
        }

        let Operand::Selector(selector, _) = operand else {
            return Err(self.expected("\"in\" or \"not in\" after a value"));
        };
        self.parse_operator(selector, negated)
    }

    /// Parses the rest of a comparison that starts with `selector`.
    fn parse_operator(&mut self, selector: FieldSelector, negated: bool) -> Result<FieldMatch, FilterSyntaxError> {
        if self.take_word("contains") {
            return Ok(FieldMatch { selector, operator: MatchOperator::Contains(self.parse_value()?), negated });
        }
        if self.take_word("matches") {
            return Ok(FieldMatch { selector, operator: MatchOperator::Matches(self.parse_value()?), negated });
        }
        if negated {
            return Err(self.expected("\"in\", \"contains\" or \"matches\" after \"not\""));
        }

        if self.take_sign("==") {
            return Ok(FieldMatch { selector, operator: MatchOperator::Equals(self.parse_value()?), negated: false });
        }
        if self.take_sign("!=") {
            return Ok(FieldMatch { selector, operator: MatchOperator::Equals(self.parse_value()?), negated: true });
        }

        if self.take_word("is") {
            let negated = self.take_word("not");
            return if self.take_word("empty") {
                Ok(FieldMatch { selector, operator: MatchOperator::Empty, negated })
            } else {
                Err(self.expected("\"empty\""))
            };
        }
        Err(self.expected("\"==\", \"!=\", \"in\", \"contains\", \"matches\" or \"is\""))
    }

    fn parse_value(&mut self) -> Result<String, FilterSyntaxError> {
        let at = self.position();
        let expected = "a value without brackets";
        self.parse_operand()?.into_value().ok_or(FilterSyntaxError::Expected { at, expected })
    }

    fn parse_operand(&mut self) -> Result<Operand, FilterSyntaxError> {
        match self.peek() {
            Some(FilterToken::Number(text)) => {
                self.next += 1;
                Ok(Operand::Value((*text).to_owned()))
            }
            Some(FilterToken::Quoted(text)) => {
                self.next += 1;
                Ok(Operand::Value(text.clone()))
            }
            Some(FilterToken::Word(_)) => self.parse_selector(),
            Some(FilterToken::Sign(_)) | None => Err(self.expected("a selector or a value")),
        }
    }

    fn parse_selector(&mut self) -> Result<Operand, FilterSyntaxError> {
        let mut path = vec![self.parse_word()?];
        let mut bare = true;
        loop {
            if self.is_adjacent(".") {
                self.next += 1;
                path.push(self.parse_word()?);
            } else if self.is_adjacent("[") {
                self.next += 1;
                bare = false;
                path.push(self.parse_index()?);
            } else {
                let bare = bare.then(|| path.join("."));
                return Ok(Operand::Selector(FieldSelector(path.into_boxed_slice()), bare));
            }
        }
    }

    fn parse_index(&mut self) -> Result<SmolStr, FilterSyntaxError> {
        let Some(FilterToken::Quoted(key)) = self.peek() else { return Err(self.expected("a quoted key")) };
        self.next += 1;
        if self.take_sign("]") { Ok(key.as_str().into()) } else { Err(self.expected("\"]\"")) }
    }

    fn parse_word(&mut self) -> Result<SmolStr, FilterSyntaxError> {
        let Some(FilterToken::Word(word)) = self.peek() else { return Err(self.expected("a name")) };
        self.next += 1;
        Ok((*word).into())
    }

    /// Returns whether `sign` follows without preceding whitespace.
    fn is_adjacent(&self, sign: &str) -> bool {
        let before = self.next.checked_sub(1).map(|at| self.tokens[at].span.end);
        let is_sign = matches!(self.peek(), Some(FilterToken::Sign(found)) if *found == sign);
        is_sign && before == Some(self.position())
    }

    fn peek(&self) -> Option<&'a FilterToken<'a>> {
        self.tokens.get(self.next).map(|placed| &placed.token)
    }

    fn take_word(&mut self, word: &str) -> bool {
        let found = matches!(self.peek(), Some(FilterToken::Word(found)) if *found == word);
        self.next += usize::from(found);
        found
    }

    fn take_sign(&mut self, sign: &str) -> bool {
        let found = matches!(self.peek(), Some(FilterToken::Sign(found)) if *found == sign);
        self.next += usize::from(found);
        found
    }

    fn position(&self) -> usize {
        self.tokens.get(self.next).map_or(self.end, |placed| placed.span.start)
    }

    fn expected(&self, expected: &'static str) -> FilterSyntaxError {
        FilterSyntaxError::Expected { at: self.position(), expected }
    }
}

fn one_or(mut terms: Vec<FilterExpression>, many: fn(Vec<FilterExpression>) -> FilterExpression) -> FilterExpression {
    if terms.len() == 1 { terms.swap_remove(0) } else { many(terms) }
}
