//! The tokenizer for filter expressions: words, numbers, strings and punctuation, each with its span.

use std::ops::Range;

use winnow::Parser;
use winnow::ascii::digit1;
use winnow::combinator::{alt, delimited, not, opt, preceded, repeat, terminated};
use winnow::error::ContextError;
use winnow::token::{any, one_of, take_till, take_while};

/// A token and its position, in bytes.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct SpannedToken<'a> {
    pub(super) token: FilterToken<'a>,
    pub(super) span: Range<usize>,
}

/// A token of a filter expression.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum FilterToken<'a> {
    /// An identifier or keyword.
    Word(&'a str),
    /// A number, as written.
    Number(&'a str),
    /// The unescaped content of a quoted string.
    Quoted(String),
    /// One of `( ) [ ] . == !=`.
    Sign(&'a str),
}

/// Tokenizes `text`, or returns the offset of the first invalid token.
pub(super) fn tokenize(text: &str) -> Result<Vec<SpannedToken<'_>>, usize> {
    let mut rest = text;
    let mut tokens = Vec::new();
    loop {
        rest = rest.trim_ascii_start();
        if rest.is_empty() {
            return Ok(tokens);
        }
        let start = text.len() - rest.len();
        let token = parse_token.parse_next(&mut rest).map_err(|_| start)?;
        tokens.push(SpannedToken { token, span: start..text.len() - rest.len() });
    }
}

type ParseResult<T> = Result<T, ContextError>;

fn parse_token<'a>(input: &mut &'a str) -> ParseResult<FilterToken<'a>> {
    alt((
        parse_word.map(FilterToken::Word),
        parse_number.map(FilterToken::Number),
        parse_quoted_string.map(FilterToken::Quoted),
        parse_raw_string.map(FilterToken::Quoted),
        alt(("(", ")", "[", "]", ".", "==", "!=")).map(FilterToken::Sign),
    ))
    .parse_next(input)
}

/// Returns whether `text` can appear unquoted in a selector.
pub(super) fn is_word(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic()) && text.chars().all(is_word_char)
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '/')
}

fn parse_word<'a>(input: &mut &'a str) -> ParseResult<&'a str> {
    (one_of(|c: char| c.is_ascii_alphabetic()), take_while(0.., is_word_char)).take().parse_next(input)
}

fn parse_number<'a>(input: &mut &'a str) -> ParseResult<&'a str> {
    let whole = digit1.verify(|digits: &str| digits == "0" || !digits.starts_with('0'));
    let digits = (opt('-'), whole, opt(('.', digit1))).take();
    terminated(digits, not(one_of(is_word_char))).parse_next(input)
}

fn parse_raw_string(input: &mut &str) -> ParseResult<String> {
    delimited('`', take_till(0.., '`'), '`').map(str::to_owned).parse_next(input)
}

fn parse_quoted_string(input: &mut &str) -> ParseResult<String> {
    let plain = take_till(1.., ['"', '\\']).map(str::to_owned);
    let piece = alt((plain, preceded('\\', parse_escape).map(String::from)));
    let text = repeat(0.., piece).fold(String::new, |mut text, piece: String| {
        text.push_str(&piece);
        text
    });
    delimited('"', text, '"').parse_next(input)
}

/// Parses the escape sequence after a backslash, as in Go.
fn parse_escape(input: &mut &str) -> ParseResult<char> {
    any.flat_map(|kind: char| {
        move |input: &mut &str| match kind {
            'a' => Ok('\u{7}'),
            'b' => Ok('\u{8}'),
            'f' => Ok('\u{c}'),
            'n' => Ok('\n'),
            'r' => Ok('\r'),
            't' => Ok('\t'),
            'v' => Ok('\u{b}'),
            '"' | '\\' => Ok(kind),
            'x' => parse_hex_escape(2, input),
            'u' => parse_hex_escape(4, input),
            'U' => parse_hex_escape(8, input),
            _ => Err(ContextError::new()),
        }
    })
    .parse_next(input)
}

fn parse_hex_escape(digits: usize, input: &mut &str) -> ParseResult<char> {
    take_while(digits, |c: char| c.is_ascii_hexdigit())
        .verify_map(|text| u32::from_str_radix(text, 16).ok().and_then(char::from_u32))
        .parse_next(input)
}
