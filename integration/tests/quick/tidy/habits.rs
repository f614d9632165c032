//! Finds control flow that is written in a form that hides it. Arguments of macros are not parsed, so the two habits
//! that also occur in templates are searched for in the text.

use std::sync::LazyLock;

use regex::Regex;
use syn::visit::{self, Visit};
use syn::{BinOp, Block, Expr, Ident, Type};

/// A function with more branches should become named states, or several functions.
pub(crate) const BRANCHES_MAX: usize = 15;
/// Methods that run their argument or not, depending on the receiver.
const BRANCHING_METHODS: [&str; 12] = [
    "and_then",
    "filter",
    "is_none_or",
    "is_ok_and",
    "is_some_and",
    "map_or",
    "map_or_else",
    "or",
    "or_else",
    "then",
    "then_some",
    "unwrap_or_else",
];

static FILTER_ON_OTHER_VALUE: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\.(?:filter|take_if)\(\s*(?:move )?\|_\|").unwrap());

static LEADING_WILDCARD_GUARD: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\bmatch [^{;]*\{\s*(?://.*\s*)*_ if ").unwrap());

/// One place that has to be rewritten.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Habit {
    /// A `filter` that ignores its argument, and so is an `if` in disguise.
    FilterOnOtherValue { line: usize },
    /// A `match` whose first arm ignores the matched value.
    LeadingWildcardGuard { line: usize },
    /// A `bool` in a tuple type, where nothing names its meaning.
    BoolInTuple { item: String },
    /// A function with more than [`BRANCHES_MAX`] branches.
    TooManyBranches { function: String, branches: usize },
}

impl Habit {
    /// Returns what to write instead.
    pub(crate) fn remedy(&self) -> &'static str {
        match self {
            Self::FilterOnOtherValue { .. } => "test the condition with `if`, or with a guard in a `match`",
            Self::LeadingWildcardGuard { .. } => "test the condition with `if` before the `match`",
            Self::BoolInTuple { .. } => "use a struct or an enum",
            Self::TooManyBranches { .. } => "name its states, or split it by subject",
        }
    }
}

/// Returns the habits in the text of a Rust file.
pub(crate) fn habits_in(source: &str) -> Vec<Habit> {
    let line_at = |offset: usize| source[..offset].matches('\n').count() + 1;
    let mut finder = HabitFinder::default();
    for found in FILTER_ON_OTHER_VALUE.find_iter(source) {
        finder.habits.push(Habit::FilterOnOtherValue { line: line_at(found.start()) });
    }
    for found in LEADING_WILDCARD_GUARD.find_iter(source) {
        finder.habits.push(Habit::LeadingWildcardGuard { line: line_at(found.start()) });
    }
    finder.visit_file(&syn::parse_file(source).unwrap());
    finder.habits
}

#[derive(Default)]
struct HabitFinder {
    /// The name of the function or type that was entered last.
    item: String,
    habits: Vec<Habit>,
}

impl HabitFinder {
    fn count_branches(&mut self, name: &Ident, body: &Block) {
        let mut counter = BranchCounter::default();
        counter.visit_block(body);
        if counter.branches > BRANCHES_MAX {
            self.habits.push(Habit::TooManyBranches { function: name.to_string(), branches: counter.branches });
        }
    }
}

impl Visit<'_> for HabitFinder {
    fn visit_item(&mut self, item: &syn::Item) {
        match item {
            syn::Item::Const(item) => self.item = item.ident.to_string(),
            syn::Item::Enum(item) => self.item = item.ident.to_string(),
            syn::Item::Struct(item) => self.item = item.ident.to_string(),
            syn::Item::Type(item) => self.item = item.ident.to_string(),
            syn::Item::Fn(item) => self.count_branches(&item.sig.ident, &item.block),
            _ => {}
        }
        visit::visit_item(self, item);
    }

    fn visit_item_impl(&mut self, block: &syn::ItemImpl) {
        for item in &block.items {
            let syn::ImplItem::Fn(method) = item else {
                self.visit_impl_item(item);
                continue;
            };
            self.item = method.sig.ident.to_string();
            self.count_branches(&method.sig.ident, &method.block);
            // A trait dictates the signature, and may belong to a library.
            if block.trait_.is_none() {
                self.visit_signature(&method.sig);
            }
            self.visit_block(&method.block);
        }
    }

    fn visit_signature(&mut self, signature: &syn::Signature) {
        self.item = signature.ident.to_string();
        visit::visit_signature(self, signature);
    }

    fn visit_type_tuple(&mut self, tuple: &syn::TypeTuple) {
        let is_bool = |element: &Type| matches!(element, Type::Path(element) if element.path.is_ident("bool"));
        if tuple.elems.iter().any(is_bool) {
            self.habits.push(Habit::BoolInTuple { item: self.item.clone() });
        }
        visit::visit_type_tuple(self, tuple);
    }
}

/// Counts a `match` once, plus once for each guard, because a table of cases is the form that the rule encourages.
#[derive(Default)]
struct BranchCounter {
    branches: usize,
}

impl Visit<'_> for BranchCounter {
    fn visit_expr(&mut self, expression: &Expr) {
        let is_branch = match expression {
            Expr::ForLoop(_) | Expr::If(_) | Expr::Loop(_) | Expr::Match(_) | Expr::While(_) => true,
            Expr::Binary(binary) => matches!(binary.op, BinOp::And(_) | BinOp::Or(_)),
            Expr::MethodCall(call) => BRANCHING_METHODS.iter().any(|name| call.method == name),
            _ => false,
        };
        self.branches += usize::from(is_branch);
        visit::visit_expr(self, expression);
    }

    fn visit_arm(&mut self, arm: &syn::Arm) {
        self.branches += usize::from(matches!(arm.pat, syn::Pat::Guard(_)));
        visit::visit_arm(self, arm);
    }

    fn visit_local_init(&mut self, init: &syn::LocalInit) {
        self.branches += usize::from(init.diverge.is_some());
        visit::visit_local_init(self, init);
    }

    /// A nested function is counted on its own.
    fn visit_item(&mut self, _item: &syn::Item) {}
}
