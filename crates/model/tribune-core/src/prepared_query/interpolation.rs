//! Evaluates `${…}` in one string of a template. There is no arithmetic.
//!
//! ```text
//!   expression = or [ "?" expression ":" expression ]
//!   or         = and { "||" and }
//!   and        = equality { "&&" equality }
//!   equality   = operand { ( "==" | "!=" ) operand }
//!   operand    = "!" operand | "(" expression ")" | "match(" number ")" | string | number | boolean | variable
//! ```
//!
//! Every branch is evaluated, so one run with any name finds all errors except an excessive length.

/// Maximum nesting of expressions and operands, which bounds the recursion.
const DEPTH_MAX: usize = 64;

/// The values of a template's variables.
#[derive(Debug, Default)]
pub(super) struct TemplateVariables<'a> {
    /// The requested name.
    pub(super) name: &'a str,
    /// The name of the template.
    pub(super) prefix: &'a str,
    /// What the regular expression has captured.
    pub(super) groups: Vec<&'a str>,
}

/// An error in a template string.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TemplateError {
    Syntax,
    Variable(String),
    NotBoolean,
    TooLong,
}

enum InterpolatedValue {
    Text(String),
    Boolean(bool),
}

/// A recursive descent parser that evaluates as it goes.
struct Interpolator<'a> {
    rest: &'a str,
    variables: &'a TemplateVariables<'a>,
    bytes_left: &'a mut usize,
}

impl TemplateVariables<'_> {
    /// Renders a string. `$${` escapes `${`. All text that is produced, even in an unused branch, is subtracted from
    /// `bytes_left`.
    pub(super) fn interpolate(&self, text: &str, bytes_left: &mut usize) -> Result<String, TemplateError> {
        Interpolator { rest: text, variables: self, bytes_left }.text(0)
    }
}

impl TemplateError {
    pub(super) fn message(&self, text: &str, field: &str) -> String {
        let reason = match self {
            Self::Syntax => return format!("Bad format '{text}' in {field}: parse error: syntax error"),
            Self::Variable(name) => format!("1:3: unknown variable accessed: {name}"),
            Self::NotBoolean => "a condition must be a comparison, such as match(1) == \"\"".to_owned(),
            Self::TooLong => "the result is too long".to_owned(),
        };
        format!("Bad evaluation for '{text}' in {field}: {reason}")
    }
}

impl InterpolatedValue {
    fn as_str(&self) -> &str {
        match self {
            Self::Text(text) => text,
            Self::Boolean(true) => "true",
            Self::Boolean(false) => "false",
        }
    }

    fn to_boolean(&self) -> Result<bool, TemplateError> {
        match self {
            Self::Boolean(value) => Ok(*value),
            Self::Text(_) => Err(TemplateError::NotBoolean),
        }
    }
}

impl<'a> Interpolator<'a> {
    /// Reads the whole input or, within an expression, a string up to its closing quote.
    fn text(&mut self, depth: usize) -> Result<String, TemplateError> {
        let is_quoted = depth > 0;
        let mut text = String::new();
        loop {
            if self.take("$${") {
                self.charge(2)?;
                text.push_str("${");
                continue;
            }
            if self.take("${") {
                text.push_str(self.expression(depth + 1)?.as_str());
                self.require("}")?;
                continue;
            }
            let character = match self.next_character() {
                None if is_quoted => return Err(TemplateError::Syntax),
                None => return Ok(text),
                Some('"') if is_quoted => return Ok(text),
                Some('\\') if is_quoted => match self.next_character() {
                    Some('n') => '\n',
                    Some(escaped @ ('"' | '\\')) => escaped,
                    Some(_) | None => return Err(TemplateError::Syntax),
                },
                Some(character) => character,
            };
            self.charge(character.len_utf8())?;
            text.push(character);
        }
    }

    fn expression(&mut self, depth: usize) -> Result<InterpolatedValue, TemplateError> {
        let condition = self.disjunction(depth)?;
        if !self.take_token("?") {
            return Ok(condition);
        }
        let if_true = self.expression(depth + 1)?;
        self.require(":")?;
        let if_false = self.expression(depth + 1)?;
        Ok(if condition.to_boolean()? { if_true } else { if_false })
    }

    fn disjunction(&mut self, depth: usize) -> Result<InterpolatedValue, TemplateError> {
        let mut left = self.conjunction(depth)?;
        while self.take_token("||") {
            let right = self.conjunction(depth)?.to_boolean()?;
            left = InterpolatedValue::Boolean(left.to_boolean()? || right);
        }
        Ok(left)
    }

    fn conjunction(&mut self, depth: usize) -> Result<InterpolatedValue, TemplateError> {
        let mut left = self.equality(depth)?;
        while self.take_token("&&") {
            let right = self.equality(depth)?.to_boolean()?;
            left = InterpolatedValue::Boolean(left.to_boolean()? && right);
        }
        Ok(left)
    }

    fn equality(&mut self, depth: usize) -> Result<InterpolatedValue, TemplateError> {
        let mut left = self.operand(depth)?;
        loop {
            let wants_equal = self.take_token("==");
            if !wants_equal && !self.take_token("!=") {
                return Ok(left);
            }
            let is_equal = left.as_str() == self.operand(depth)?.as_str();
            left = InterpolatedValue::Boolean(is_equal == wants_equal);
        }
    }

    fn operand(&mut self, depth: usize) -> Result<InterpolatedValue, TemplateError> {
        if depth > DEPTH_MAX {
            return Err(TemplateError::Syntax);
        }
        if self.take_token("!") {
            return Ok(InterpolatedValue::Boolean(!self.operand(depth + 1)?.to_boolean()?));
        }
        if self.take_token("\"") {
            return self.text(depth).map(InterpolatedValue::Text);
        }
        if self.take_token("(") {
            let value = self.expression(depth + 1)?;
            self.require(")")?;
            return Ok(value);
        }

        let variables = self.variables;
        let text = match self.word() {
            "" => return Err(TemplateError::Syntax),
            "true" => return Ok(InterpolatedValue::Boolean(true)),
            "false" => return Ok(InterpolatedValue::Boolean(false)),
            "name.full" => variables.name,
            "name.prefix" => variables.prefix,
            "name.suffix" => variables.name.strip_prefix(variables.prefix).unwrap_or(variables.name),
            // Network segments are not supported.
            "agent.segment" => "",
            "match" => {
                self.require("(")?;
                let number: usize = self.word().parse().map_err(|_| TemplateError::Syntax)?;
                self.require(")")?;
                variables.groups.get(number).copied().unwrap_or_default()
            }
            number if number.bytes().all(|byte| byte.is_ascii_digit()) => number,
            unknown => return Err(TemplateError::Variable(unknown.to_owned())),
        };
        self.charge(text.len())?;
        Ok(InterpolatedValue::Text(text.to_owned()))
    }

    /// Reads a name or a number.
    fn word(&mut self) -> &'a str {
        let start = self.rest.trim_start();
        self.rest = start.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'));
        &start[..start.len() - self.rest.len()]
    }

    fn next_character(&mut self) -> Option<char> {
        let character = self.rest.chars().next()?;
        self.rest = &self.rest[character.len_utf8()..];
        Some(character)
    }

    fn take(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    fn take_token(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.take(token)
    }

    fn require(&mut self, token: &str) -> Result<(), TemplateError> {
        if self.take_token(token) { Ok(()) } else { Err(TemplateError::Syntax) }
    }

    fn charge(&mut self, bytes: usize) -> Result<(), TemplateError> {
        *self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or(TemplateError::TooLong)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(text: &str) -> Result<String, TemplateError> {
        TemplateVariables { name: "h-db", prefix: "h-", groups: vec!["h-db", "db", ""] }.interpolate(text, &mut 1000)
    }

    #[test]
    fn conditions_choose_a_branch() {
        for (text, expected) in [
            (r#"${match(1) == "" ? "web" : match(1)}"#, "db"),
            (r#"${match(2)==""?"web":match(2)} x"#, "web x"),
            (r#"${name.suffix != "" ? "é-${name.suffix}}\"" : ""}"#, "é-db}\""),
            (r#"${false ? "a" : match(1) == "db" ? "b" : "c"}"#, "b"),
            ("${true || false && false} ${!(true || false)}", "true false"),
            (r#""a\b""#, r#""a\b""#),
        ] {
            assert_eq!(render(text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn errors_are_found_in_every_branch() {
        assert_eq!(render("${true ? 1 : x}"), Err(TemplateError::Variable("x".to_owned())));
        assert_eq!(render("${true || match(1)}"), Err(TemplateError::NotBoolean));
        for text in ["${true ? 1}", "${\"a}", "${(true}", "${1 1}"] {
            assert_eq!(render(text), Err(TemplateError::Syntax), "{text}");
        }
    }

    #[test]
    fn nesting_is_limited() {
        for opening in ["(", "!", "\"${", "true?", "true?true:"] {
            assert_eq!(render(&["${", &opening.repeat(60_000)].concat()), Err(TemplateError::Syntax), "{opening}");
        }
    }
}
