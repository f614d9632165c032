//! The filter language: boolean expressions over the fields of listed records.
//!
//! A [`FilterExpression`] is the syntax tree. A [`Filter`] is an expression compiled for one [`Filterable`] type and
//! can be evaluated repeatedly. A selector that traverses a list of objects matches if any element does. A missing map
//! key fails every equality, containment and regex test.

mod parse;
mod pattern;
mod token;

use std::collections::BTreeMap;
use std::fmt;

use regex_automata::meta::Regex;
use smol_str::SmolStr;

use crate::model::SmallMap;

use pattern::{COMPLEXITY_MAX, RegexBudget, regex_complexity};

pub use parse::{DEPTH_MAX, FilterSyntaxError, TEXT_BYTES_MAX};
pub use pattern::REGEX_BYTES_MAX;

/// The syntax tree of an expression.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FilterExpression {
    /// Holds if any of these does; at least two.
    Any(Vec<FilterExpression>),
    /// Holds if all of these do; at least two.
    All(Vec<FilterExpression>),
    /// Holds if this does not.
    Not(Box<FilterExpression>),
    /// A test of one field.
    Match(FieldMatch),
}

/// A test of one field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldMatch {
    /// The field.
    pub selector: FieldSelector,
    /// The test.
    pub operator: MatchOperator,
    /// Whether the result is inverted.
    pub negated: bool,
}

/// The non-empty path to a field: names and keys, outermost first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldSelector(Box<[SmolStr]>);

/// The operator that tests a field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MatchOperator {
    /// The field equals this value.
    Equals(String),
    /// The list has this element, the map has this key, or the string has this substring.
    Contains(String),
    /// The string matches this unanchored regular expression.
    Matches(String),
    /// The field is empty.
    Empty,
}

/// A field with its name and type.
#[derive(Debug, Clone, Copy)]
pub struct FilterField {
    /// The case-sensitive name.
    pub name: &'static str,
    /// The type.
    pub field_type: FilterFieldType,
}

/// The type of a field.
#[derive(Debug, Clone, Copy)]
pub enum FilterFieldType {
    /// A string.
    Text,
    /// An integer.
    Number,
    /// A boolean.
    Bool,
    /// A list of strings.
    List,
    /// A map from strings to strings.
    Map,
    /// A map from strings to lists of strings.
    ListMap,
    /// An object with these fields.
    Object(&'static [FilterField]),
    /// A list of objects with these fields.
    ObjectList(&'static [FilterField]),
    /// A map from strings to objects with these fields.
    ObjectMap(&'static [FilterField]),
}

/// The value that a selector resolves to.
#[derive(Clone, Copy)]
pub enum FilterValue<'a> {
    /// A string.
    Text(&'a str),
    /// An integer.
    Number(i64),
    /// A boolean.
    Bool(bool),
    /// A list of strings.
    List(&'a [SmolStr]),
    /// A map, of which only the keys can be tested.
    Keys(&'a dyn MapKeys),
    /// A list of objects, of which only the length can be tested.
    ObjectCount(usize),
    /// The map key is missing.
    Missing,
}

/// The keys of a map.
pub trait MapKeys {
    /// Returns whether the map is empty.
    fn is_empty(&self) -> bool;
    /// Returns whether the map contains `key`.
    fn contains_key(&self, key: &str) -> bool;
}

impl<V> MapKeys for SmallMap<V> {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }

    fn contains_key(&self, key: &str) -> bool {
        self.get(key).is_some()
    }
}

impl<V> MapKeys for BTreeMap<SmolStr, V> {
    fn is_empty(&self) -> bool {
        self.is_empty()
    }

    fn contains_key(&self, key: &str) -> bool {
        self.contains_key(key)
    }
}

/// A type whose values can be filtered.
pub trait Filterable {
    /// The fields that a filter can select.
    const FIELDS: &'static [FilterField];

    /// Whether `probe` accepts any of the values that the path leads to, tried in order. Filters pass only paths that
    /// [`Filterable::FIELDS`] allows.
    fn any_value(&self, path: &[SmolStr], probe: &mut dyn FnMut(FilterValue<'_>) -> bool) -> bool;
}

/// An error from compiling a filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// The expression has a syntax error.
    #[error(transparent)]
    Syntax(#[from] FilterSyntaxError),
    /// There is no such field.
    #[error("Selector \"{0}\" is not valid")]
    UnknownSelector(String),
    /// The operator is invalid for the field's type.
    #[error("Invalid match operator \"{operator}\" for selector \"{selector}\"")]
    WrongOperator {
        /// The operator.
        operator: &'static str,
        /// The field.
        selector: String,
    },
    /// The value is not of the field's type.
    #[error("Failed to coerce value \"{value}\" for selector \"{selector}\": it must be {expected}")]
    WrongValue {
        /// The value.
        value: String,
        /// The field.
        selector: String,
        /// The expected type.
        expected: &'static str,
    },
    /// The filter has too many regular expressions or character classes.
    #[error("the filter has more than {COMPLEXITY_MAX} regular expressions and character classes combined")]
    TooComplex,
    /// The regular expression is malformed or too large.
    #[error("Failed to compile regular expression \"{pattern}\": {reason}")]
    Regex {
        /// The expression.
        pattern: String,
        /// The compilation error.
        reason: String,
    },
}

/// An expression that was compiled for the fields of one type.
#[derive(Debug, Clone)]
pub struct Filter(CompiledExpression);

#[derive(Debug, Clone)]
enum CompiledExpression {
    Any(Vec<CompiledExpression>),
    All(Vec<CompiledExpression>),
    Not(Box<CompiledExpression>),
    Match { path: Box<[SmolStr]>, operator: CompiledOperator, negated: bool },
}

#[derive(Debug, Clone)]
enum CompiledOperator {
    Text(String),
    Number(i64),
    Bool(bool),
    Contains(String),
    Matches(Regex),
    Empty,
}

impl FilterExpression {
    /// Parses an expression.
    pub fn parse(text: &str) -> Result<Self, FilterSyntaxError> {
        parse::parse(text)
    }

    /// Returns the total complexity of the expression's regular expressions.
    fn complexity(&self) -> usize {
        match self {
            Self::Any(terms) | Self::All(terms) => terms.iter().map(Self::complexity).sum(),
            Self::Not(term) => term.complexity(),
            Self::Match(FieldMatch { operator: MatchOperator::Matches(pattern), .. }) => regex_complexity(pattern),
            Self::Match(_) => 0,
        }
    }
}

impl FieldSelector {
    /// Returns the type of the selected field, if it exists. Any string is a valid map key.
    fn resolve_type(&self, fields: &'static [FilterField]) -> Option<FilterFieldType> {
        let mut kind = FilterFieldType::Object(fields);
        for name in &self.0 {
            kind = match kind {
                FilterFieldType::Object(fields) | FilterFieldType::ObjectList(fields) => {
                    fields.iter().find(|field| field.name == name)?.field_type
                }
                FilterFieldType::Map => FilterFieldType::Text,
                FilterFieldType::ListMap => FilterFieldType::List,
                FilterFieldType::ObjectMap(fields) => FilterFieldType::Object(fields),
                FilterFieldType::Text | FilterFieldType::Number | FilterFieldType::Bool | FilterFieldType::List => {
                    return None;
                }
            };
        }
        Some(kind)
    }
}

impl MatchOperator {
    fn operator_name(&self, negated: bool) -> &'static str {
        match (self, negated) {
            (Self::Equals(_), false) => "Equal",
            (Self::Equals(_), true) => "Not Equal",
            (Self::Contains(_), false) => "In",
            (Self::Contains(_), true) => "Not In",
            (Self::Matches(_), false) => "Matches",
            (Self::Matches(_), true) => "Not Matches",
            (Self::Empty, false) => "Is Empty",
            (Self::Empty, true) => "Is Not Empty",
        }
    }
}

impl Filter {
    /// Parses an expression and type-checks it against the fields of `T`.
    pub fn compile<T: Filterable>(text: &str) -> Result<Self, FilterError> {
        let expression = FilterExpression::parse(text)?;
        if expression.complexity() > COMPLEXITY_MAX {
            return Err(FilterError::TooComplex);
        }
        compile_expression(&expression, T::FIELDS, &mut RegexBudget::default()).map(Self)
    }

    /// Whether the expression holds for a value of the type it was compiled for.
    pub fn matches<T: Filterable>(&self, record: &T) -> bool {
        self.0.evaluate(record)
    }

    /// Returns the paths of string fields with the values that every matching record has, so that an index can narrow
    /// the search. It need not return all of them.
    pub fn required_texts(&self) -> Vec<(&[SmolStr], &str)> {
        let mut required = Vec::new();
        let mut pending = vec![&self.0];
        while let Some(term) = pending.pop() {
            match term {
                CompiledExpression::All(terms) => pending.extend(terms),
                CompiledExpression::Match { path, operator: CompiledOperator::Text(value), negated: false } => {
                    required.push((&**path, value.as_str()));
                }
                CompiledExpression::Match { .. } | CompiledExpression::Any(_) | CompiledExpression::Not(_) => {}
            }
        }
        required
    }
}

fn compile_expression(
    expression: &FilterExpression,
    fields: &'static [FilterField],
    budget: &mut RegexBudget,
) -> Result<CompiledExpression, FilterError> {
    let mut all = |terms: &[FilterExpression]| {
        terms.iter().map(|term| compile_expression(term, fields, budget)).collect::<Result<Vec<_>, _>>()
    };
    Ok(match expression {
        FilterExpression::Any(terms) => CompiledExpression::Any(all(terms)?),
        FilterExpression::All(terms) => CompiledExpression::All(all(terms)?),
        FilterExpression::Not(term) => CompiledExpression::Not(Box::new(compile_expression(term, fields, budget)?)),
        FilterExpression::Match(found) => {
            let compiled = compile_operator(found, fields, budget)?;
            CompiledExpression::Match { path: found.selector.0.clone(), operator: compiled, negated: found.negated }
        }
    })
}

fn compile_operator(
    found: &FieldMatch,
    fields: &'static [FilterField],
    budget: &mut RegexBudget,
) -> Result<CompiledOperator, FilterError> {
    let selector = || found.selector.to_string();
    let kind = found.selector.resolve_type(fields).ok_or_else(|| FilterError::UnknownSelector(selector()))?;
    let wrong_value =
        |value: &String, expected| FilterError::WrongValue { value: value.clone(), selector: selector(), expected };
    match (&found.operator, kind) {
        (MatchOperator::Equals(value), FilterFieldType::Text) => Ok(CompiledOperator::Text(value.clone())),
        (MatchOperator::Equals(value), FilterFieldType::Number) => {
            value.parse().map(CompiledOperator::Number).map_err(|_| wrong_value(value, "an integer"))
        }
        (MatchOperator::Equals(value), FilterFieldType::Bool) => {
            parse_bool(value).map(CompiledOperator::Bool).ok_or_else(|| wrong_value(value, "true or false"))
        }
        (
            MatchOperator::Contains(value),
            FilterFieldType::Text
            | FilterFieldType::List
            | FilterFieldType::Map
            | FilterFieldType::ListMap
            | FilterFieldType::ObjectMap(_),
        ) => Ok(CompiledOperator::Contains(value.clone())),
        (MatchOperator::Matches(pattern), FilterFieldType::Text) => {
            let compiled = budget.compile(pattern);
            compiled
                .map(CompiledOperator::Matches)
                .map_err(|reason| FilterError::Regex { pattern: pattern.clone(), reason })
        }
        (
            MatchOperator::Empty,
            FilterFieldType::Text
            | FilterFieldType::List
            | FilterFieldType::Map
            | FilterFieldType::ListMap
            | FilterFieldType::ObjectMap(_)
            | FilterFieldType::ObjectList(_),
        ) => Ok(CompiledOperator::Empty),
        (test, _) => {
            Err(FilterError::WrongOperator { operator: test.operator_name(found.negated), selector: selector() })
        }
    }
}

/// Parses a boolean, accepting the same spellings as Go.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

impl CompiledExpression {
    fn evaluate<T: Filterable>(&self, record: &T) -> bool {
        match self {
            Self::Any(terms) => terms.iter().any(|term| term.evaluate(record)),
            Self::All(terms) => terms.iter().all(|term| term.evaluate(record)),
            Self::Not(term) => !term.evaluate(record),
            Self::Match { path, operator: compiled, negated } => {
                record.any_value(path, &mut |value| compiled.accepts(value) != *negated)
            }
        }
    }
}

impl CompiledOperator {
    fn accepts(&self, value: FilterValue<'_>) -> bool {
        match (self, value) {
            (Self::Text(expected), FilterValue::Text(text)) => text == expected,
            (Self::Number(expected), FilterValue::Number(number)) => number == *expected,
            (Self::Bool(expected), FilterValue::Bool(flag)) => flag == *expected,
            (Self::Contains(part), FilterValue::Text(text)) => text.contains(part.as_str()),
            (Self::Contains(element), FilterValue::List(list)) => list.iter().any(|one| one == element),
            (Self::Contains(key), FilterValue::Keys(keys)) => keys.contains_key(key),
            (Self::Matches(regex), FilterValue::Text(text)) => regex.is_match(text),
            (Self::Empty, FilterValue::Text(text)) => text.is_empty(),
            (Self::Empty, FilterValue::List(list)) => list.is_empty(),
            (Self::Empty, FilterValue::Keys(keys)) => keys.is_empty(),
            (Self::Empty, FilterValue::ObjectCount(count)) => count == 0,
            (Self::Empty, FilterValue::Missing) => true,
            _ => false,
        }
    }
}

impl fmt::Display for FieldSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, part) in self.0.iter().enumerate() {
            match at {
                0 => f.write_str(part)?,
                _ if token::is_word(part) => write!(f, ".{part}")?,
                _ => write!(f, "[{}]", QuotedText(part))?,
            }
        }
        Ok(())
    }
}

struct QuotedText<'a>(&'a str);

impl fmt::Display for QuotedText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("\"")?;
        for c in self.0.chars() {
            match c {
                '"' | '\\' => write!(f, "\\{c}")?,
                c if c.is_control() => write!(f, "\\u{:04x}", u32::from(c))?,
                c => write!(f, "{c}")?,
            }
        }
        f.write_str("\"")
    }
}

#[cfg(test)]
mod fuzz;
