//! The cost of an expression, as a function of the message.
//!
//! Loops are extracted first, and charged for each iteration. Every other operation runs at most once, and its work is
//! linear in the size of its operands. The cost is therefore a constant, plus a rate for each part of the message that
//! is scanned or copied. One unit stands for a few nanoseconds of work and for about 8 bytes of new values, so one
//! limit covers both time and memory. The rates describe the evaluator of the `cel` crate, whose errors may hold
//! copies of the operands.

use std::collections::BTreeMap;
use std::ops::Add;

use cel::common::ast::{CallExpr, Expr, LiteralValue, operators};
use cel::common::types::{CelBytes, CelInt, CelList, CelMap, CelString};
use cel::common::value::{CowVal, Val};
use cel::parser::Expression;
use quorate_model::limits::{
    ATTRIBUTE_KEY_BYTES_MAX, ATTRIBUTE_VALUE_BYTES_MAX, ATTRIBUTES_MAX, NAME_BYTES_MAX, ORDERING_KEY_BYTES_MAX,
};

use super::check::children;
use super::loops::LOOP_PREFIX;
use super::message::{ATTRIBUTES, JSON, VARIABLES};

/// Highest cost of a filter, or of all expressions of a route together, for one message.
pub(crate) const MESSAGE_COST_MAX: usize = 1_500_000;

/// Highest cost that a new expression may have for the worst possible message. It is above [`MESSAGE_COST_MAX`] because
/// the estimate is far too high for ordinary expressions: it assumes a list of 32,000 items where they expect a number.
pub(crate) const ESTIMATE_MAX: usize = 16_000_000;

/// The size of the JSON data that an estimate assumes. Larger data is rare, and [`MESSAGE_COST_MAX`] limits its cost.
const ESTIMATED_JSON_BYTES: usize = 64 << 10;

/// Cost of parsing one byte of JSON.
pub(crate) const JSON_BYTE_COST: usize = 4;

/// Cost of one iteration of a loop, apart from its predicate.
pub(crate) const ITERATION_COST: usize = 32;

/// Cost of one operation, apart from the size of its operands.
const OPERATION_COST: usize = 16;

/// The size of a word, the unit in which text length is measured.
const WORD_BYTES: usize = 8;

/// Longest result of `string()` for an operand that isn't text: a double, written without an exponent.
const CONVERTED_BYTES_MAX: usize = 330;

const SCAN_TEXT: Rate = Rate { per_value: 0, per_word: 1 };
const PARSE_TEXT: Rate = Rate { per_value: 0, per_word: 4 };
const PARSE_DURATION: Rate = Rate { per_value: 0, per_word: 32 };
const SCAN: Rate = Rate { per_value: 1, per_word: 1 };
const COPY: Rate = Rate { per_value: 8, per_word: 1 };
const SERIALIZE: Rate = Rate { per_value: 16, per_word: 8 };

/// The cost of one expression.
#[derive(Debug, Default)]
pub(crate) struct Cost {
    /// The part of the cost that is the same for every message.
    constant: usize,
    /// The rate charged on the size of the whole attribute map. Reading a single attribute is counted in `constant`
    /// instead, at the maximum attribute length.
    attributes: Rate,
    /// The rate charged on the size of each JSON value that the expression uses, keyed by the path to that value.
    /// A path begins with a variable: `json`, or a loop's item.
    json: BTreeMap<Vec<Step>, Rate>,
}

/// The factors that convert a [`Size`] into a cost: one per value, and one per 8-byte word of text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Rate {
    per_value: usize,
    per_word: usize,
}

/// The size of a value with everything nested in it. Keys of maps count as values.
#[derive(Clone, Copy, Default)]
struct Size {
    values: usize,
    words: usize,
}

/// One step of a path into the JSON data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Field(String),
    Index(i64),
}

/// A part of the message whose size isn't known in advance.
#[derive(Clone, PartialEq, Eq)]
enum Input {
    Attributes,
    Json(Vec<Step>),
}

/// An upper limit for the size of a subexpression's value: `size` plus the sizes of `inputs`.
#[derive(Default)]
struct Operand {
    size: Size,
    inputs: Vec<Input>,
    origin: Origin,
}

/// Where an operand's value comes from, which decides whether the evaluator copies it.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Origin {
    /// The operand is an unmodified part of the message: the only element of `inputs`.
    Input,
    /// The operand may be borrowed. Putting it into a list or map copies it.
    #[default]
    Borrowed,
    /// The operand was built by the expression. Putting it into a list or map moves it.
    Built,
}

impl Cost {
    /// Analyses a filter. Its nesting must have been checked, because this function is recursive.
    pub(crate) fn of_filter(expression: &Expression) -> Self {
        let mut cost = Self::default();
        cost.visit(expression);
        cost
    }

    /// Analyses a template. Its cost is that of a filter, plus the cost of serializing its result.
    pub(crate) fn of_template(expression: &Expression) -> Self {
        let mut cost = Self::default();
        let result = cost.visit(expression);
        cost.charge(&result, SERIALIZE);
        cost
    }

    /// The cost for the worst possible message, without parsing its JSON.
    pub(crate) fn estimate(&self) -> usize {
        let attribute = Size::text(ATTRIBUTE_KEY_BYTES_MAX) + Size::text(ATTRIBUTE_VALUE_BYTES_MAX);
        // The worst JSON has all its bytes at one path, either as one string or as a list of digits.
        let worst_at = |path: &Vec<Step>| {
            let enclosing = self.json.iter().filter(|(outer, _)| path.starts_with(outer));
            let rate = enclosing.fold(Rate::default(), |sum, (_, rate)| sum + *rate);
            let digits = Size { values: ESTIMATED_JSON_BYTES / 2, words: 0 };
            rate.of(digits).max(rate.of(Size::text(ESTIMATED_JSON_BYTES)))
        };
        let json = self.json.keys().map(worst_at).max().unwrap_or(0);
        self.constant + self.attributes.of(attribute) * ATTRIBUTES_MAX + json
    }

    /// The part of the cost that doesn't depend on the JSON data.
    pub(crate) fn without_json(&self, attributes: &[(String, String)]) -> usize {
        if self.attributes == Rate::default() {
            return self.constant;
        }
        let sizes = attributes.iter().map(|(key, value)| Size::text(key.len()) + Size::text(value.len()));
        self.constant + self.attributes.of(sizes.fold(Size::SCALAR, Size::add))
    }

    /// The costs that depend on the value `root` of a variable, which is `json` or a loop's item: one cost for each
    /// path that the expression reads in it. Measuring a path takes no more work than its cost, so a caller that stops
    /// at the limit has done limited work.
    pub(crate) fn for_variable(&self, variable: &str, root: &dyn Val) -> impl Iterator<Item = usize> {
        self.json.iter().filter_map(move |(path, rate)| {
            let (_, steps) =
                path.split_first().filter(|(first, _)| matches!(first, Step::Field(it) if it == variable))?;
            let value = steps.iter().try_fold(root, |value, step| step.select(value))?;
            Some(rate.of(if rate.per_value == 0 { Size::shallow(value) } else { Size::deep(value) }))
        })
    }

    fn charge(&mut self, operand: &Operand, rate: Rate) {
        self.constant += rate.of(operand.size);
        for input in &operand.inputs {
            let total = match input {
                Input::Attributes => &mut self.attributes,
                Input::Json(path) => self.json.entry(path.clone()).or_default(),
            };
            *total = *total + rate;
        }
    }

    fn visit(&mut self, node: &Expression) -> Operand {
        self.constant += OPERATION_COST;

        match &node.expr {
            Expr::Literal(LiteralValue::String(text)) => Size::text(text.inner().len()).into(),
            Expr::Literal(LiteralValue::Bytes(bytes)) => Size::text(bytes.inner().len()).into(),
            Expr::Ident(name) => match name.as_str() {
                ATTRIBUTES => Input::Attributes.into(),
                "ordering_key" => Size::text(ORDERING_KEY_BYTES_MAX).into(),
                "topic" => Size::text(NAME_BYTES_MAX).into(),
                name if name != JSON && (VARIABLES.contains(&name) || name.starts_with(LOOP_PREFIX)) => {
                    Size::SCALAR.into()
                }
                _ => Input::Json(vec![Step::Field(name.clone())]).into(),
            },
            Expr::Select(select) => {
                let operand = self.visit(&select.operand);
                if select.test { Size::SCALAR.into() } else { operand.select(Some(Step::Field(select.field.clone()))) }
            }
            Expr::List(_) | Expr::Map(_) => {
                let mut container = Operand { origin: Origin::Built, ..Size::SCALAR.into() };
                for child in children(&node.expr) {
                    let item = self.visit(child);
                    if item.origin != Origin::Built {
                        self.charge(&item, COPY);
                    }
                    container = container + item;
                }
                container
            }
            Expr::Call(call) => {
                let operands = children(&node.expr).into_iter().map(|child| self.visit(child)).collect();
                self.call(call, operands)
            }
            _ => Size::SCALAR.into(),
        }
    }

    /// Charges a call for its operands, the first of which is the receiver if it has one. Returns an upper limit for
    /// the size of the call's result.
    fn call(&mut self, call: &CallExpr, mut operands: Vec<Operand>) -> Operand {
        let name = call.func_name.as_str();
        let rate = match (name, operands.as_mut_slice()) {
            (operators::CONDITIONAL, [_, yes, no]) => return std::mem::take(yes).or(std::mem::take(no)),
            (operators::INDEX, [container, key]) => {
                let step = call.args.get(1).and_then(Step::of_literal);
                self.charge(key, COPY);
                // The error for an index such as 0.5 holds a copy of the list.
                if step.is_none() && container.origin != Origin::Built && !container.is_attributes() {
                    self.charge(container, COPY);
                }
                return std::mem::take(container).select(step);
            }
            (operators::IN, [item, container]) => {
                self.charge(item, COPY);
                if !container.is_attributes() {
                    self.charge(container, if item.is_scalar() { SCAN } else { COPY });
                }
                return Size::SCALAR.into();
            }
            (operators::LOGICAL_AND | operators::LOGICAL_OR | operators::LOGICAL_NOT | operators::NEGATE, _) => {
                return Size::SCALAR.into();
            }
            // A comparison reads no further than the end of the shorter operand, so only the scalar is charged.
            (_, [scalar, _] | [_, scalar]) if is_comparison(name) && scalar.is_scalar() => {
                self.charge(scalar, SCAN);
                return Size::SCALAR.into();
            }
            ("startsWith" | "endsWith", [_, affix]) => {
                self.charge(affix, SCAN_TEXT);
                return Size::SCALAR.into();
            }
            ("size" | "contains" | "string" | "bytes", _) => SCAN_TEXT,
            ("duration", _) => PARSE_DURATION,
            _ if name.starts_with(char::is_alphabetic) => PARSE_TEXT,
            _ => COPY,
        };

        let all = operands.into_iter().fold(Operand::default(), Operand::add);
        self.charge(&all, rate);
        match name {
            operators::ADD => Operand { origin: Origin::Built, ..all },
            "string" | "bytes" => Operand { size: all.size + Size::words(CONVERTED_BYTES_MAX), ..all },
            _ => Size::SCALAR.into(),
        }
    }
}

fn is_comparison(name: &str) -> bool {
    use operators::{EQUALS, GREATER, GREATER_EQUALS, LESS, LESS_EQUALS, NOT_EQUALS};
    [EQUALS, NOT_EQUALS, LESS, LESS_EQUALS, GREATER, GREATER_EQUALS].contains(&name)
}

impl Operand {
    fn is_scalar(&self) -> bool {
        self.inputs.is_empty() && self.size.values == 1
    }

    fn is_attributes(&self) -> bool {
        self.origin == Origin::Input && self.inputs == [Input::Attributes]
    }

    /// The size limit for one element of this list or map. `step` is the element's key, or `None` if the key is
    /// computed.
    fn select(mut self, step: Option<Step>) -> Self {
        match (self.origin, self.inputs.first_mut(), step) {
            (Origin::Input, Some(Input::Attributes), _) => return Size::text(ATTRIBUTE_VALUE_BYTES_MAX).into(),
            (Origin::Input, Some(Input::Json(path)), Some(step)) => path.push(step),
            (Origin::Input, ..) => self.origin = Origin::Borrowed,
            _ => {}
        }
        self
    }

    /// A size limit that covers both branches of a conditional.
    fn or(self, mut other: Self) -> Self {
        for input in &self.inputs {
            if let Some(shared) = other.inputs.iter().position(|it| it == input) {
                other.inputs.swap_remove(shared);
            }
        }
        let size =
            Size { values: self.size.values.max(other.size.values), words: self.size.words.max(other.size.words) };
        let origin = if [self.origin, other.origin] == [Origin::Built; 2] { Origin::Built } else { Origin::Borrowed };
        Self { size, origin, ..self + other }
    }
}

impl Add for Operand {
    type Output = Self;

    fn add(mut self, other: Self) -> Self {
        self.inputs.extend(other.inputs);
        Self { size: self.size + other.size, ..self }
    }
}

impl From<Size> for Operand {
    fn from(size: Size) -> Self {
        Self { size, ..Self::default() }
    }
}

impl From<Input> for Operand {
    fn from(input: Input) -> Self {
        Self { size: Size::default(), inputs: vec![input], origin: Origin::Input }
    }
}

impl Step {
    fn of_literal(key: &Expression) -> Option<Self> {
        match &key.expr {
            Expr::Literal(LiteralValue::String(name)) => Some(Self::Field(name.inner().to_owned())),
            Expr::Literal(LiteralValue::Int(index)) => Some(Self::Index(*index.inner())),
            _ => None,
        }
    }

    fn select<'b, 'v>(&self, container: &'b (dyn Val + 'v)) -> Option<&'b (dyn Val + 'v)> {
        let indexer = container.as_indexer()?;
        let element = match self {
            Self::Field(name) => indexer.get(&CelString::from(name.as_str())),
            Self::Index(index) => indexer.get(&CelInt::from(*index)),
        };
        // Indexing a list or a map always returns a borrowed element.
        if let Ok(CowVal::Borrowed(element)) = element { Some(element) } else { None }
    }
}

impl Size {
    const SCALAR: Self = Self { values: 1, words: 0 };

    fn words(bytes: usize) -> Self {
        Self { values: 0, words: bytes.div_ceil(WORD_BYTES) }
    }

    fn text(bytes: usize) -> Self {
        Self::SCALAR + Self::words(bytes)
    }

    /// The size of a JSON value without its elements.
    fn shallow(value: &dyn Val) -> Self {
        let text = value.downcast_ref::<CelString>().map(|text| text.inner().len());
        text.or_else(|| value.downcast_ref::<CelBytes>().map(|bytes| bytes.inner().len()))
            .map_or(Self::SCALAR, Self::text)
    }

    /// The size of a JSON value with its elements. The JSON parser has limited the depth to 128.
    fn deep(value: &dyn Val) -> Self {
        if let Some(list) = value.downcast_ref::<CelList>() {
            return list.inner().iter().fold(Self::SCALAR, |sum, item| sum + Self::deep(item.as_ref()));
        }
        let Some(map) = value.downcast_ref::<CelMap>() else { return Self::shallow(value) };
        let entries = map.inner().iter().map(|(key, item)| Self::shallow(key.inner()) + Self::deep(item.as_ref()));
        entries.fold(Self::SCALAR, Self::add)
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { values: self.values + other.values, words: self.words + other.words }
    }
}

impl Rate {
    fn of(self, size: Size) -> usize {
        self.per_value * size.values + self.per_word * size.words
    }
}

impl Add for Rate {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { per_value: self.per_value + other.per_value, per_word: self.per_word + other.per_word }
    }
}
