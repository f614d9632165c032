//! Formats filter expressions as strings that parse back to the same expressions.

use std::fmt;

use tribune_core::filter::{FieldMatch, FilterExpression, MatchOperator};

/// An expression as text.
pub(crate) struct FilterText<'a>(pub(crate) &'a FilterExpression);

impl fmt::Display for FilterText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            FilterExpression::Any(terms) => {
                write_joined(f, terms, " or ", |term| matches!(term, FilterExpression::Any(_)))
            }
            FilterExpression::All(terms) => write_joined(f, terms, " and ", is_joined),
            FilterExpression::Not(term) if is_joined(term) => write!(f, "not ({})", FilterText(term)),
            FilterExpression::Not(term) => write!(f, "not {}", FilterText(term)),
            FilterExpression::Match(found) => write_match(f, found),
        }
    }
}

fn is_joined(term: &FilterExpression) -> bool {
    matches!(term, FilterExpression::Any(_) | FilterExpression::All(_))
}

fn write_joined(
    f: &mut fmt::Formatter<'_>,
    terms: &[FilterExpression],
    word: &str,
    binds_weaker: fn(&FilterExpression) -> bool,
) -> fmt::Result {
    for (at, term) in terms.iter().enumerate() {
        if at > 0 {
            f.write_str(word)?;
        }
        if binds_weaker(term) {
            write!(f, "({})", FilterText(term))?;
        } else {
            write!(f, "{}", FilterText(term))?;
        }
    }
    Ok(())
}

fn write_match(f: &mut fmt::Formatter<'_>, found: &FieldMatch) -> fmt::Result {
    let FieldMatch { selector, operator, negated } = found;
    let not = if *negated { "not " } else { "" };
    match operator {
        MatchOperator::Equals(value) => {
            write!(f, "{selector} {} {}", if *negated { "!=" } else { "==" }, quote(value))
        }
        MatchOperator::Contains(value) => write!(f, "{} {not}in {selector}", quote(value)),
        MatchOperator::Matches(pattern) => write!(f, "{selector} {not}matches {}", quote(pattern)),
        MatchOperator::Empty => write!(f, "{selector} is {not}empty"),
    }
}

fn quote(text: &str) -> String {
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        c if c.is_control() => format!("\\u{:04x}", u32::from(c)),
        c => c.to_string(),
    });
    format!("\"{}\"", escaped.collect::<String>())
}
