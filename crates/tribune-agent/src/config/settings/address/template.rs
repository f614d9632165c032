//! The syntax of address templates, which is that of Go's `text/template`: text with actions in `{{ … }}`.
//!
//! ```text
//! action   = pipeline | ("if" | "range" | "with") pipeline | "else" | "end"
//! pipeline = [ "$name" { "," "$name" } ":=" ] command { "|" command }
//! command  = operand { operand }          a function with its arguments, or a value
//! operand  = "text" | 12 | function | . | $name | .Field | "(" pipeline ")" [ .Field ]
//! ```

use super::value::TemplateValue;

/// Maximum nesting depth of blocks and parentheses, because each level uses memory during parsing.
const DEPTH_MAX: usize = 16;

/// A part of a template.
#[derive(Debug)]
pub(super) enum TemplateNode {
    /// Literal text.
    Text(String),
    /// An action, replaced by its result.
    Action(TemplatePipeline),
    /// An `if`, `range` or `with` block.
    Block(TemplateBlock),
}

#[derive(Debug)]
pub(super) struct TemplateBlock {
    pub(super) kind: TemplateBlockKind,
    pub(super) subject: TemplatePipeline,
    pub(super) body: Vec<TemplateNode>,
    /// The `else` branch.
    pub(super) otherwise: Vec<TemplateNode>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TemplateBlockKind {
    If,
    Range,
    With,
}

/// A sequence of commands, each of which receives the previous result as its last argument.
#[derive(Debug, Default)]
pub(super) struct TemplatePipeline {
    /// Variables that the result is assigned to, including their `$`.
    pub(super) variables: Vec<String>,
    pub(super) commands: Vec<Vec<TemplateOperand>>,
}

#[derive(Debug)]
pub(super) enum TemplateOperand {
    Literal(TemplateValue),
    Function(String),
    /// `.` or a variable, followed by field names.
    Path(String, Vec<String>),
    /// A parenthesized pipeline, followed by field names.
    Brackets(TemplatePipeline, Vec<String>),
}

/// Parses a whole template.
pub(super) fn parse(text: &str) -> Result<Vec<TemplateNode>, String> {
    let mut parser = TemplateParser { rest: text, depth: 0 };
    match parser.parse_nodes()? {
        (nodes, TemplateBlockEnd::Text) => Ok(nodes),
        _ => Err("unexpected end or else outside of if, range and with".to_owned()),
    }
}

/// The terminator of a list of nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TemplateBlockEnd {
    Text,
    End,
    Else,
    ElseIf,
}

#[derive(Debug, PartialEq)]
enum TemplateToken<'a> {
    /// `}}`
    End,
    Pipe,
    Open,
    Close,
    Comma,
    Declare,
    Literal(TemplateValue),
    Word(&'a str),
}

struct TemplateParser<'a> {
    rest: &'a str,
    depth: usize,
}

impl<'a> TemplateParser<'a> {
    fn parse_nodes(&mut self) -> Result<(Vec<TemplateNode>, TemplateBlockEnd), String> {
        let mut nodes = Vec::new();
        loop {
            let Some((text, action)) = self.rest.split_once("{{") else {
                nodes.push(TemplateNode::Text(std::mem::take(&mut self.rest).to_owned()));
                return Ok((nodes, TemplateBlockEnd::Text));
            };
            let trimmed = action.strip_prefix('-').filter(|it| it.starts_with(char::is_whitespace));
            self.rest = trimmed.unwrap_or(action);
            nodes.push(TemplateNode::Text(if trimmed.is_some() { text.trim_end() } else { text }.to_owned()));
            if let Some(comment) = self.rest.trim_start().strip_prefix("/*") {
                self.rest = comment.split_once("*/").ok_or("unterminated comment: */ is missing")?.1;
                self.expect_end()?;
                continue;
            }

            let start = self.rest;
            match self.next_token()? {
                TemplateToken::Word("end") => return self.expect_end().map(|()| (nodes, TemplateBlockEnd::End)),
                TemplateToken::Word("else") if self.take_word("if") => return Ok((nodes, TemplateBlockEnd::ElseIf)),
                TemplateToken::Word("else") => return self.expect_end().map(|()| (nodes, TemplateBlockEnd::Else)),
                TemplateToken::Word("if") => nodes.push(self.parse_block(TemplateBlockKind::If)?),
                TemplateToken::Word("range") => nodes.push(self.parse_block(TemplateBlockKind::Range)?),
                TemplateToken::Word("with") => nodes.push(self.parse_block(TemplateBlockKind::With)?),
                _ => {
                    self.rest = start;
                    nodes.push(TemplateNode::Action(self.parse_pipeline(&TemplateToken::End)?));
                }
            }
        }
    }

    fn parse_block(&mut self, kind: TemplateBlockKind) -> Result<TemplateNode, String> {
        let subject = self.parse_pipeline(&TemplateToken::End)?;
        self.enter()?;
        let (body, mut end) = self.parse_nodes()?;
        let mut otherwise = Vec::new();
        if end == TemplateBlockEnd::Else {
            (otherwise, end) = self.parse_nodes()?;
        } else if end == TemplateBlockEnd::ElseIf {
            // One `end` closes both blocks.
            otherwise = vec![self.parse_block(TemplateBlockKind::If)?];
            end = TemplateBlockEnd::End;
        }

        self.depth -= 1;
        match end {
            TemplateBlockEnd::End => Ok(TemplateNode::Block(TemplateBlock { kind, subject, body, otherwise })),
            _ => Err("unterminated if, range or with: {{ end }} is missing".to_owned()),
        }
    }

    fn parse_pipeline(&mut self, closing: &TemplateToken<'_>) -> Result<TemplatePipeline, String> {
        self.enter()?;
        let mut pipeline = TemplatePipeline::default();
        let mut command = Vec::new();
        loop {
            match self.next_token()? {
                token if token == *closing => break,
                TemplateToken::Pipe if !command.is_empty() => pipeline.commands.push(std::mem::take(&mut command)),
                TemplateToken::Open => {
                    let pipeline = self.parse_pipeline(&TemplateToken::Close)?;
                    command.push(TemplateOperand::Brackets(pipeline, self.take_fields()));
                }
                TemplateToken::Literal(value) => command.push(TemplateOperand::Literal(value)),
                TemplateToken::Word(word) => command.push(parse_word(word)),
                TemplateToken::Comma => {}
                TemplateToken::Declare if pipeline.commands.is_empty() => {
                    let names = command.drain(..).map(|operand| match operand {
                        TemplateOperand::Path(name, fields) if name != "." && fields.is_empty() => Ok(name),
                        _ => Err("only a variable such as $x can precede :=".to_owned()),
                    });
                    pipeline.variables = names.collect::<Result<_, _>>()?;
                }
                token => return Err(format!("expected a value, found {}", token.describe())),
            }
        }

        if command.is_empty() {
            return Err("a value is missing: use a function such as GetPrivateIP".to_owned());
        }
        pipeline.commands.push(command);
        self.depth -= 1;
        Ok(pipeline)
    }

    fn enter(&mut self) -> Result<(), String> {
        self.depth += 1;
        if self.depth > DEPTH_MAX { Err("blocks and parentheses are nested too deeply".to_owned()) } else { Ok(()) }
    }

    /// Consumes the field names directly after a closing parenthesis.
    fn take_fields(&mut self) -> Vec<String> {
        if !self.rest.starts_with('.') {
            return Vec::new();
        }
        let is_part = |character: char| character.is_alphanumeric() || character == '_' || character == '.';
        let length = self.rest.find(|character| !is_part(character)).unwrap_or(self.rest.len());
        let (fields, rest) = self.rest.split_at(length);
        self.rest = rest;
        fields.split('.').filter(|name| !name.is_empty()).map(str::to_owned).collect()
    }

    /// Consumes `word` if it comes next.
    fn take_word(&mut self, word: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(word).filter(|rest| rest.starts_with([' ', '\t', '(']));
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn expect_end(&mut self) -> Result<(), String> {
        match self.next_token()? {
            TemplateToken::End => Ok(()),
            token => Err(format!("expected }}}}, found {}", token.describe())),
        }
    }

    fn next_token(&mut self) -> Result<TemplateToken<'a>, String> {
        let text = self.rest.trim_start();
        if let Some(rest) = text.strip_prefix("-}}") {
            self.rest = rest.trim_start();
            return Ok(TemplateToken::End);
        }

        let signs = [
            ("}}", TemplateToken::End),
            ("|", TemplateToken::Pipe),
            ("(", TemplateToken::Open),
            (")", TemplateToken::Close),
            (",", TemplateToken::Comma),
            (":=", TemplateToken::Declare),
        ];
        for (sign, token) in signs {
            if let Some(rest) = text.strip_prefix(sign) {
                self.rest = rest;
                return Ok(token);
            }
        }

        if let Some(raw) = text.strip_prefix('`') {
            let (literal, rest) = raw.split_once('`').ok_or("unterminated string: ` is missing")?;
            self.rest = rest;
            return Ok(TemplateToken::Literal(TemplateValue::Text(literal.to_owned())));
        }
        if let Some(quoted) = text.strip_prefix('"') {
            let (literal, rest) = read_quoted(quoted).ok_or("unterminated string: \" is missing")?;
            self.rest = rest;
            return Ok(TemplateToken::Literal(TemplateValue::Text(literal)));
        }

        let is_part = |character: char| character.is_alphanumeric() || "_.$+-".contains(character);
        let length = text.find(|character: char| !is_part(character)).unwrap_or(text.len());
        let (word, rest) = text.split_at(length);
        self.rest = rest;
        match text.chars().next() {
            None => Err("unterminated action: }} is missing".to_owned()),
            Some(invalid) if word.is_empty() => Err(format!("unexpected character {invalid:?}")),
            Some(_) => Ok(word
                .parse()
                .map_or(TemplateToken::Word(word), |number| TemplateToken::Literal(TemplateValue::Number(number)))),
        }
    }
}

impl TemplateToken<'_> {
    fn describe(&self) -> String {
        match self {
            Self::End => "}}".to_owned(),
            Self::Pipe => "|".to_owned(),
            Self::Open => "(".to_owned(),
            Self::Close => ")".to_owned(),
            Self::Comma => ",".to_owned(),
            Self::Declare => ":=".to_owned(),
            Self::Literal(value) => value.to_text().unwrap_or_default(),
            Self::Word(word) => (*word).to_owned(),
        }
    }
}

fn parse_word(word: &str) -> TemplateOperand {
    match word {
        "true" | "false" => TemplateOperand::Literal(TemplateValue::Bool(word == "true")),
        _ if word.starts_with(['.', '$']) => {
            let mut names = word.split('.');
            let variable = names.next().filter(|name| !name.is_empty()).unwrap_or(".");
            let fields = names.filter(|name| !name.is_empty()).map(str::to_owned);
            TemplateOperand::Path(variable.to_owned(), fields.collect())
        }
        _ => TemplateOperand::Function(word.to_owned()),
    }
}

/// Returns the string up to the closing quote, and the remaining input.
fn read_quoted(text: &str) -> Option<(String, &str)> {
    let mut literal = String::new();
    let mut chars = text.char_indices();
    while let Some((at, character)) = chars.next() {
        match character {
            '"' => return Some((literal, &text[at + 1..])),
            '\\' => literal.push(match chars.next()?.1 {
                'n' => '\n',
                't' => '\t',
                other => other,
            }),
            _ => literal.push(character),
        }
    }
    None
}
