//! Converts Avro's binary encoding to its JSON encoding.

use std::io::{self, Write};

use super::{Input, Type, Types};

impl Types {
    /// Writes data as JSON. It must have passed [`Types::check_binary`], which limits its depth and its values.
    pub(crate) fn write_json(&self, data: &[u8], out: &mut impl Write) -> io::Result<()> {
        self.write_value(0, &mut Input { rest: data, values_left: 0, values_max: 0 }, out)
    }

    fn write_value(&self, index: usize, input: &mut Input<'_>, out: &mut impl Write) -> io::Result<()> {
        let (name, kind) = &self.all[index];
        let invalid = || io::Error::other(format!("expected {name}"));

        match kind {
            Type::Null => out.write_all(b"null"),
            Type::Boolean => write!(out, "{}", input.take(1).ok_or_else(invalid)? == [1]),
            Type::Int | Type::Long => write!(out, "{}", input.long().ok_or_else(invalid)?),
            Type::Float(size) => write_float(input.take(*size).ok_or_else(invalid)?, out),
            Type::Bytes => write_bytes(input.bytes().ok_or_else(invalid)?, out),
            Type::Fixed(size) => write_bytes(input.take(*size).ok_or_else(invalid)?, out),
            Type::String => write_string(input.string().ok_or_else(invalid)?, out),
            Type::Enum(_) => {
                let symbol = input.size().and_then(|symbol| self.symbols.get(&index)?.get(symbol));
                write_string(symbol.ok_or_else(invalid)?, out)
            }
            Type::Union(branches, _) => {
                let branch = *input.size().and_then(|branch| branches.get(branch)).ok_or_else(invalid)?;
                if matches!(self.all[branch].1, Type::Null) {
                    return out.write_all(b"null");
                }
                write!(out, "{{\"{}\":", self.all[branch].0)?;
                self.write_value(branch, input, out)?;
                out.write_all(b"}")
            }
            Type::Record(fields) => {
                out.write_all(b"{")?;
                for (nth, (field, kind)) in fields.iter().enumerate() {
                    write!(out, "{}\"{field}\":", if nth == 0 { "" } else { "," })?;
                    self.write_value(*kind, input, out)?;
                }
                out.write_all(b"}")
            }
            Type::Array(item) | Type::Map(item) => {
                let is_map = matches!(kind, Type::Map(_));
                let mut separator = "";
                out.write_all(if is_map { b"{" } else { b"[" })?;
                while let (count @ 1.., _) = input.block().ok_or_else(invalid)? {
                    for _ in 0..count {
                        out.write_all(std::mem::replace(&mut separator, ",").as_bytes())?;
                        if is_map {
                            write_string(input.string().ok_or_else(invalid)?, out)?;
                            out.write_all(b":")?;
                        }
                        self.write_value(*item, input, out)?;
                    }
                }
                out.write_all(if is_map { b"}" } else { b"]" })
            }
        }
    }
}

fn write_string(text: &str, out: &mut impl Write) -> io::Result<()> {
    Ok(serde_json::to_writer(out, text)?)
}

/// Writes bytes as a string in which each byte is the character with that number, as Avro's JSON encoding does.
fn write_bytes(bytes: &[u8], out: &mut impl Write) -> io::Result<()> {
    write_string(&String::from_iter(bytes.iter().copied().map(char::from)), out)
}

/// Writes a float or a double with the fewest digits that identify it.
fn write_float(bytes: &[u8], out: &mut impl Write) -> io::Result<()> {
    let text = match bytes.try_into() {
        Ok(float) => format!("{:?}", f32::from_le_bytes(float)),
        Err(_) => format!("{:?}", f64::from_le_bytes(bytes.try_into().map_err(io::Error::other)?)),
    };
    match text.as_str() {
        "NaN" => write_string("NaN", out),
        "inf" => write_string("Infinity", out),
        "-inf" => write_string("-Infinity", out),
        number => out.write_all(number.as_bytes()),
    }
}
