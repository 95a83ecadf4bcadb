//! Estimates the cost of compiling a Protocol Buffers schema, before each of the two library calls that do it.
//!
//! In several steps, the work of these libraries is the product of two counts that a schema controls, such as its
//! fields and its reserved ranges. One unit of cost stands for a few nanoseconds or a few bytes.

use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto};

use super::NAME_BYTES_MAX;

/// Highest cost of compiling one definition.
const COST_MAX: usize = 20_000_000;

/// Deepest nesting of braces. The parser stores the whole path of each declaration.
const DEPTH_MAX: usize = 64;

/// Cost of copying one token of an option, or of building one error.
const ALLOCATION_COST: usize = 256;

/// The cost of a definition so far, and the counts that the rest of it depends on.
#[derive(Default)]
pub(super) struct CompileCost {
    total: usize,
    names: usize,
    /// The most components and the most bytes in a message's full name.
    scope: (usize, usize),
    extensions: usize,
    defaults: usize,
    /// The highest cost of checking one number against the ranges of a message.
    ranges: usize,
    enum_values: usize,
    /// The number of extensions and default values in all files so far. Each is looked up in ranges or enums, which a
    /// later file may add.
    looked_up: usize,
}

/// Progress through a statement such as `extensions 1, 5 to 9 [options];`, whose options are copied for each range.
struct Extensions {
    depth: usize,
    commas: usize,
    in_options: bool,
}

impl CompileCost {
    /// Checks a definition before it is parsed.
    pub(super) fn of_text(definition: &str) -> Result<Self, String> {
        let mut cost = Self::default();
        let mut depth = 0_usize;
        let mut name_bytes = 0;
        let mut previous = "";
        let mut statement: Option<Extensions> = None;

        for token in tokens(definition) {
            let is_name = token.starts_with(is_name_char);
            cost.names += usize::from(is_name);
            name_bytes = if token == "." || previous == "." { name_bytes + token.len() } else { token.len() };
            if is_name && name_bytes > NAME_BYTES_MAX {
                return Err(format!("a name has {name_bytes} bytes, the limit is {NAME_BYTES_MAX}"));
            }

            match token {
                "{" if depth == DEPTH_MAX => return Err(format!("it is nested more than {DEPTH_MAX} deep, the limit")),
                "{" => depth += 1,
                "}" => depth = depth.saturating_sub(1),
                _ => {}
            }
            match &mut statement {
                Some(open) if token == ";" && open.depth == depth => statement = None,
                Some(open) if open.in_options => cost.total += open.commas * (ALLOCATION_COST + token.len()),
                Some(open) => {
                    open.commas += usize::from(token == ",");
                    open.in_options = token == "[";
                }
                None if previous == "extensions" && token.starts_with(|first: char| first.is_ascii_digit()) => {
                    statement = Some(Extensions { depth, commas: 0, in_options: false });
                }
                None => {}
            }
            previous = token;
        }

        cost.check().map(|()| cost)
    }

    /// Checks the parsed definition before its names are resolved.
    pub(super) fn add_file(&mut self, file: &FileDescriptorProto) -> Result<(), String> {
        self.add_scope(file.package(), &file.message_type, &file.enum_type, &file.extension)?;
        // A name is looked up in each enclosing scope, an extension's number in the ranges of the extended message, and
        // a default value among the values of its enum.
        let (components, bytes) = self.scope;
        self.total += std::mem::take(&mut self.names) * (components + 2) * (16 + bytes / 8);
        self.total += std::mem::take(&mut self.extensions) * self.ranges;
        self.total += std::mem::take(&mut self.defaults) * self.enum_values;
        self.check()
    }

    /// Like [`CompileCost::add_file`], for a file that didn't pass through [`CompileCost::of_text`]. An imported file
    /// may be added after the file that imports it, so the extensions and defaults of earlier files are charged for
    /// this file's ranges and enums too.
    pub(super) fn add_descriptor(&mut self, file: &FileDescriptorProto) -> Result<(), String> {
        if file.package().len() > NAME_BYTES_MAX {
            return Err(format!("a package has {} bytes, the limit is {NAME_BYTES_MAX}", file.package().len()));
        }
        let (names, looked_up) = count_names(&file.message_type, &file.enum_type, &file.extension)?;
        self.names = self.names.max(names);
        // The library may build an error for each declaration.
        self.total += names * ALLOCATION_COST / 2;
        self.looked_up += looked_up;
        self.scope = (self.scope.0.max(file.package().split('.').count()), self.scope.1.max(file.package().len()));
        let before = self.ranges + self.enum_values;
        self.add_file(file)?;
        self.total += self.looked_up * (self.ranges + self.enum_values - before);
        self.check()
    }

    fn add_scope(
        &mut self,
        scope: &str,
        messages: &[DescriptorProto],
        enums: &[EnumDescriptorProto],
        extensions: &[FieldDescriptorProto],
    ) -> Result<(), String> {
        self.extensions += extensions.len();
        self.defaults += count_defaults(extensions);
        for kind in enums {
            let reserved = kind.reserved_range.iter().map(|range| (range.start(), range.end().saturating_add(1)));
            self.total += kind.value.len() * range_cost(reserved.collect());
            self.enum_values = self.enum_values.max(kind.value.len());
        }
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            if name.len() > NAME_BYTES_MAX {
                return Err(format!("a full name has {} bytes, the limit is {NAME_BYTES_MAX}", name.len()));
            }
            // The JSON decoder treats these names as Google's own types, and expands one string into many values.
            if name.trim_start_matches('.').starts_with("google.protobuf.") {
                return Err("it defines a message in google.protobuf, which is reserved".to_owned());
            }
            self.scope = (self.scope.0.max(name.split('.').count()), self.scope.1.max(name.len()));
            let reserved = message.reserved_range.iter().map(|range| (range.start(), range.end()));
            let ranges = range_cost(reserved.collect()) + message.extension_range.len();
            self.total += message.field.len() * ranges;
            self.ranges = self.ranges.max(ranges);
            self.defaults += count_defaults(&message.field);
            self.add_scope(&name, &message.nested_type, &message.enum_type, &message.extension)?;
        }
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        if self.total <= COST_MAX {
            return Ok(());
        }
        Err(format!(
            "its estimated cost to compile is {}, the limit is {COST_MAX}; use shorter names, less nesting, or fewer \
             reserved and extension ranges",
            self.total
        ))
    }
}

/// Returns two counts for a scope: the names that it declares or uses, and its extensions and default values together.
/// Fails if a name is too long.
fn count_names(
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
    extensions: &[FieldDescriptorProto],
) -> Result<(usize, usize), String> {
    let fields = || messages.iter().flat_map(|message| &message.field).chain(extensions);
    let of_fields = fields().flat_map(|it| [it.name(), it.json_name(), it.type_name(), it.extendee()]);
    let of_enums = enums.iter().flat_map(|kind| kind.value.iter().map(|it| it.name()).chain([kind.name()]));
    let of_oneofs = messages.iter().flat_map(|message| &message.oneof_decl).map(|it| it.name());
    let longest = of_fields.chain(of_enums).chain(of_oneofs).map(str::len).max().unwrap_or(0);
    if longest > NAME_BYTES_MAX {
        return Err(format!("a name has {longest} bytes, the limit is {NAME_BYTES_MAX}"));
    }
    let mut names = 2 * fields().count() + enums.iter().map(|kind| 1 + kind.value.len()).sum::<usize>();
    let mut looked_up = extensions.len();
    for message in messages {
        let inner = count_names(&message.nested_type, &message.enum_type, &message.extension)?;
        names += 1 + message.oneof_decl.len() + inner.0;
        looked_up += count_defaults(&message.field) + inner.1;
    }
    Ok((names, looked_up))
}

fn count_defaults(fields: &[FieldDescriptorProto]) -> usize {
    fields.iter().filter(|field| field.default_value.is_some() && field.type_name.is_some()).count()
}

/// The cost of checking one number against half-open reserved ranges. Each range that contains it builds an error.
fn range_cost(mut ranges: Vec<(i32, i32)>) -> usize {
    ranges.sort_unstable();
    let overlaps = ranges.windows(2).any(|pair| pair[1].0 < pair[0].1);
    ranges.len() * if overlaps { ALLOCATION_COST } else { 1 }
}

fn is_name_char(char: char) -> bool {
    char.is_ascii_alphanumeric() || char == '_'
}

/// Splits a definition into words, strings and single characters. Skips comments and white space.
fn tokens(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        loop {
            rest = rest.trim_start();
            let (body, end) = match rest.strip_prefix("/*") {
                Some(body) => (body, "*/"),
                None if rest.starts_with("//") || rest.starts_with('#') => (rest, "\n"),
                None => break,
            };
            rest = body.split_once(end).map_or("", |(_, after)| after);
        }
        let first = rest.chars().next()?;
        let length = match first {
            '"' | '\'' => {
                let mut is_escaped = false;
                let end = rest[1..].find(|char| {
                    let is_end = char == '\n' || (char == first && !is_escaped);
                    is_escaped = char == '\\' && !is_escaped;
                    is_end
                });
                end.map(|end| end + 2)
            }
            _ if is_name_char(first) => rest.find(|char| !is_name_char(char)),
            _ => Some(first.len_utf8()),
        };
        let (token, after) = rest.split_at(length.unwrap_or(rest.len()));
        rest = after;
        Some(token)
    })
}
