//! Turns a template into text, for the interfaces of one host.

use super::functions;
use super::host::HostAddresses;
use super::interface_address::InterfaceAddress;
use super::template::{self, TemplateBlock, TemplateBlockKind, TemplateNode, TemplateOperand, TemplatePipeline};
use super::value::TemplateValue;

/// Maximum output size, because nested loops could exhaust memory.
const RESULT_BYTES_MAX: usize = 64 << 10;

/// Expands the templates in `text`. An error describes the problem and how to fix it.
pub(super) fn expand_templates(text: &str, host: &HostAddresses) -> Result<String, String> {
    if !text.contains("{{") {
        return Ok(text.to_owned());
    }
    let expanded = render_text(text, host).map(|renderer| renderer.result);
    expanded.map_err(|reason| format!("contains an invalid template, {text:?}: {reason}"))
}

/// Returns whether an action in `text` yields nothing on this host, even if the rest of the text has addresses.
pub(in crate::config::settings) fn is_incomplete(text: &str, host: &HostAddresses) -> bool {
    render_text(text, host).is_ok_and(|renderer| renderer.has_empty_action)
}

fn render_text<'a>(text: &str, host: &'a HostAddresses) -> Result<TemplateRenderer<'a>, String> {
    let mut renderer = TemplateRenderer { host, variables: Vec::new(), result: String::new(), has_empty_action: false };
    renderer.render(&template::parse(text)?, &TemplateValue::Addresses(host.addresses.clone()))?;
    Ok(renderer)
}

struct TemplateRenderer<'a> {
    host: &'a HostAddresses,
    /// Variables in scope, innermost last.
    variables: Vec<(String, TemplateValue)>,
    result: String,
    has_empty_action: bool,
}

impl TemplateRenderer<'_> {
    /// `dot` is the value of `.`.
    fn render(&mut self, nodes: &[TemplateNode], dot: &TemplateValue) -> Result<(), String> {
        for node in nodes {
            match node {
                TemplateNode::Text(text) => self.result.push_str(text),
                TemplateNode::Action(pipeline) => {
                    let value = self.evaluate(pipeline, dot)?;
                    if pipeline.variables.is_empty() {
                        let text = value.to_text()?;
                        self.has_empty_action |= text.is_empty();
                        self.result.push_str(&text);
                    }
                    self.keep(&pipeline.variables, &[value]);
                }
                TemplateNode::Block(block) => self.render_block(block, dot)?,
            }
            if self.result.len() > RESULT_BYTES_MAX {
                return Err(format!("its result is longer than {RESULT_BYTES_MAX} bytes"));
            }
        }
        Ok(())
    }

    fn render_block(&mut self, block: &TemplateBlock, dot: &TemplateValue) -> Result<(), String> {
        let known = self.variables.len();
        let value = self.evaluate(&block.subject, dot)?;
        if !value.is_true() {
            self.render(&block.otherwise, dot)?;
            self.variables.truncate(known);
            return Ok(());
        }

        let names = &block.subject.variables;
        match (block.kind, &value) {
            (TemplateBlockKind::Range, TemplateValue::Addresses(addresses)) => {
                for (at, address) in addresses.iter().enumerate() {
                    let item = TemplateValue::Address(address.clone());
                    let at = TemplateValue::Number(i64::try_from(at).unwrap_or(i64::MAX));
                    let kept = if names.len() > 1 { vec![at, item.clone()] } else { vec![item.clone()] };
                    self.keep(names, &kept);
                    self.render(&block.body, &item)?;
                    self.variables.truncate(known);
                }
            }
            (TemplateBlockKind::Range, _) => return Err("range works on addresses only".to_owned()),
            (kind, _) => {
                self.keep(names, std::slice::from_ref(&value));
                self.render(&block.body, if kind == TemplateBlockKind::With { &value } else { dot })?;
            }
        }
        self.variables.truncate(known);
        Ok(())
    }

    fn keep(&mut self, names: &[String], values: &[TemplateValue]) {
        self.variables.extend(names.iter().cloned().zip(values.iter().cloned()));
    }

    fn evaluate(&self, pipeline: &TemplatePipeline, dot: &TemplateValue) -> Result<TemplateValue, String> {
        let mut piped = None;
        for command in &pipeline.commands {
            let (first, operands) = command.split_first().ok_or("a value is missing")?;
            let arguments = operands.iter().map(|operand| self.evaluate_operand(operand, dot));
            let mut arguments = arguments.collect::<Result<Vec<_>, _>>()?;
            arguments.extend(piped.take());
            piped = Some(match first {
                TemplateOperand::Function(name) => functions::call(name, &arguments, self.host)?,
                value if arguments.is_empty() => self.evaluate_operand(value, dot)?,
                _ => return Err("only a function can take arguments or follow a |".to_owned()),
            });
        }
        piped.ok_or_else(|| "a value is missing".to_owned())
    }

    fn evaluate_operand(&self, operand: &TemplateOperand, dot: &TemplateValue) -> Result<TemplateValue, String> {
        match operand {
            TemplateOperand::Literal(value) => Ok(value.clone()),
            TemplateOperand::Function(name) => functions::call(name, &[], self.host),
            TemplateOperand::Brackets(pipeline, fields) => {
                let start = self.evaluate(pipeline, dot)?;
                fields.iter().try_fold(start, |value, field| read_field(&value, field))
            }
            TemplateOperand::Path(name, fields) => {
                let start = match name.as_str() {
                    "." => dot.clone(),
                    "$" => TemplateValue::Addresses(self.host.addresses.clone()),
                    _ => {
                        let kept = self.variables.iter().rev().find(|(kept, _)| kept == name);
                        kept.map(|(_, value)| value.clone()).ok_or_else(|| format!("undefined variable {name}"))?
                    }
                };
                fields.iter().try_fold(start, |value, field| read_field(&value, field))
            }
        }
    }
}

fn read_field(value: &TemplateValue, field: &str) -> Result<TemplateValue, String> {
    match (value, field) {
        (TemplateValue::Address(InterfaceAddress { interface, .. }), "Name") => {
            Ok(TemplateValue::Text(interface.clone()))
        }
        (TemplateValue::Address(address), "SockAddr") => Ok(TemplateValue::Text(address.to_text())),
        _ => Err(format!("unknown field .{field}; use attr \"address\" . for the address")),
    }
}
