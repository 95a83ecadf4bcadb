//! Writes the Rust source of the messages, and of the table of APIs.

use std::collections::BTreeMap;

use crate::definition::{Field, Message, Versions};

/// An API that a node offers.
pub(crate) struct Api {
    pub(crate) name: &'static str,
    pub(crate) offered: Versions,
    pub(crate) request: Message,
    pub(crate) response: Message,
}

/// The source of a call of the macro `apis!`, with one row for each API.
pub(crate) fn table(apis: &[Api]) -> String {
    let row = |Api { name, offered: Versions { first, last }, request, .. }: &Api| {
        let key = request.api_key;
        let flexible = request.flexible_versions.first;
        format!("    {name} = {key}, {first}..={last}, {flexible}, {name}Request, {name}Response;\n")
    };
    format!("apis! {{\n{}}}\n", apis.iter().map(row).collect::<String>())
}

/// The source of all requests and responses: one module for each message, with all of its structs.
pub(crate) fn messages(apis: &[Api]) -> Result<String, String> {
    let mut out = String::new();
    for api in apis {
        for message in [&api.request, &api.response] {
            let mut module = Module { message, offered: api.offered, structs: BTreeMap::new() };
            module.add_struct(&message.name, &message.fields)?;
            let name = &message.name;
            let path = snake_case(&message.name);
            let structs: String = module.structs.into_values().collect();
            out += &format!("pub use self::{path}::{name};\npub mod {path} {{\nuse super::*;\n{structs}}}\n");
        }
        let is_throttle = |it: &Field| it.name == "ThrottleTimeMs" && !it.versions.within(api.offered).is_empty();
        let method = "fn set_throttle_ms(&mut self, ms: i32) { self.throttle_time_ms = ms; }";
        let method = if api.response.fields.iter().any(is_throttle) { method } else { "" };
        out += &format!("impl Response for {} {{ {method} }}\n", api.response.name);
    }
    Ok(out)
}

/// The module that is being generated for one message. `structs` holds the source of each struct by the struct's name.
struct Module<'a> {
    message: &'a Message,
    offered: Versions,
    structs: BTreeMap<String, String>,
}

/// The pieces of one struct's source. Each field appends its lines to the pieces that concern it.
#[derive(Default)]
struct StructSource {
    fields: String,
    defaults: String,
    reads: String,
    writes: String,
    tagged_reads: String,
    tagged_writes: String,
    errors: String,
}

impl Module<'_> {
    fn add_struct(&mut self, name: &str, fields: &[Field]) -> Result<(), String> {
        let mut parts = StructSource::default();
        let offered = self.offered;
        for field in fields.iter().filter(|field| !field.versions.within(offered).is_empty()) {
            self.add_field(field, &mut parts)?;
        }
        let StructSource { fields, defaults, reads, writes, tagged_reads, tagged_writes, errors } = parts;
        let (read_tagged, write_tagged) = if tagged_reads.is_empty() {
            ("from.skip_tagged()?;".to_owned(), "to.no_tagged();".to_owned())
        } else {
            (
                format!("from.tagged(&mut |tag, from| {{ match tag {{\n{tagged_reads}_ => {{}} }} Ok(()) }})?;"),
                format!(
                    "let (mut tagged, default) = (Vec::new(), Self::default());\n{tagged_writes}to.tagged(tagged);"
                ),
            )
        };
        let source = format!(
            "#[derive(Clone, Debug, PartialEq)]\npub struct {name} {{\n{fields}}}\n\
             impl Default for {name} {{ fn default() -> Self {{ Self {{ {defaults}}} }} }}\n\
             impl Struct for {name} {{}}\n\
             impl Field for {name} {{\n\
             fn read(from: &mut Reader) -> Result<Self, DecodeError> {{\n\
             let mut it = Self::default();\n{reads}{read_tagged}\nOk(it)\n}}\n\
             fn write(&self, to: &mut Writer) {{\n{writes}{write_tagged}\n}}\n\
             fn first_error(&self) -> ErrorCode {{\n{errors}ErrorCode::NONE\n}}\n}}\n"
        );
        self.structs.insert(name.to_owned(), source);
        Ok(())
    }

    fn add_field(&mut self, field: &Field, parts: &mut StructSource) -> Result<(), String> {
        let name = field_name(&field.name);
        let present = field.versions.within(self.offered);
        let nullable = field.nullable_versions.unwrap_or(Versions::NONE).within(present);
        let kind = self.type_of(field)?;

        if nullable.is_empty() && (kind == "ErrorCode" || kind.starts_with("Vec<")) {
            parts.errors += &format!("let code = self.{name}.first_error(); if code.is_error() {{ return code; }}\n");
        }

        let value = match field.default_text().as_deref() {
            None | Some("" | "null") => "Default::default()".to_owned(),
            Some(text) if kind == "String" => format!("{text:?}.to_owned()"),
            Some(text) if kind == "ErrorCode" => format!("ErrorCode({text})"),
            Some(text) => text.to_owned(),
        };
        let (kind, default, read, write) = if nullable.is_empty() {
            (kind, value, "Field::read(from)?".to_owned(), format!("self.{name}.write(to)"))
        } else {
            // Without a default, Kafka's nullable fields are empty, except for records.
            let is_null = field.default_text().map_or(field.kind == "records", |text| text == "null");
            let default = if is_null { "None".to_owned() } else { format!("Some({value})") };
            let read = format!("from.nullable({})?", self.condition("from", nullable));
            let write = format!("to.nullable(self.{name}.as_ref(), {})", self.condition("to", nullable));
            (format!("Option<{kind}>"), default, read, write)
        };

        parts.fields += &format!("    pub {name}: {kind}, // versions {}-{}\n", present.first, present.last);
        parts.defaults += &format!("{name}: {default}, ");

        let is_read = self.condition("from", present);
        let is_written = self.condition("to", present);
        if let Some(tag) = field.tag {
            parts.tagged_reads += &format!("{tag} if {is_read} => it.{name} = {read},\n");
            parts.tagged_writes += &format!(
                "if {is_written} && self.{name} != default.{name} {{ tagged.push(({tag}, to.nested(&|to| {write}))); }}\n"
            );
        } else {
            parts.reads += &format!("if {is_read} {{ it.{name} = {read}; }}\n");
            parts.writes += &format!("if {is_written} {{ {write}; }}\n");
        }
        Ok(())
    }

    /// The Rust type of a field. Adds the struct that it names, if it names one.
    fn type_of(&mut self, field: &Field) -> Result<String, String> {
        let element = field.kind.trim_start_matches("[]");
        let name = match element {
            "int16" if field.name.ends_with("ErrorCode") => "ErrorCode",
            "bool" => "bool",
            "int8" => "i8",
            "int16" => "i16",
            "int32" => "i32",
            "int64" => "i64",
            "float64" => "f64",
            "string" => "String",
            "bytes" => "Bytes",
            "records" => "Records",
            "uuid" => "Uuid",
            name => {
                let shared = self.message.common_structs.iter().find(|it| it.name == name).map(|it| &it.fields);
                let unknown = || format!("{}.{}: unknown type {name}", self.message.name, field.name);
                self.add_struct(name, field.fields.as_ref().or(shared).ok_or_else(unknown)?)?;
                name
            }
        };
        Ok(if element == field.kind { name.to_owned() } else { format!("Vec<{name}>") })
    }

    /// An expression that is true if the version of the reader or writer `of` is among `versions`.
    fn condition(&self, of: &str, versions: Versions) -> String {
        if versions == self.offered {
            return "true".to_owned();
        }
        format!("matches!({of}.version(), {}..={})", versions.first, versions.last)
    }
}

/// The Rust name of a field. Kafka's name `Match` would become a keyword, so it is escaped.
fn field_name(name: &str) -> String {
    if name == "Match" { "r#match".to_owned() } else { snake_case(name) }
}

fn snake_case(name: &str) -> String {
    let mut out = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !out.is_empty() {
            out.push('_');
        }
        out.push(letter.to_ascii_lowercase());
    }
    out
}
