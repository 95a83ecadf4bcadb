//! Reads the offsets of consumer groups as Kafka's `kafka-consumer-groups` writes them: the table of `--describe`, or
//! the CSV of `--reset-offsets --export`.

use crate::lines;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The beginnings of lines that Kafka's tool prints besides the table.
const REMARKS: [&str; 5] = ["Consumer group '", "Warning:", "WARN", "Note:", "SLF4J"];

/// The column that is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Column {
    Offset,
    Lag,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) group: Option<String>,
    pub(super) topic: String,
    pub(super) partition: u32,
    /// `None`: the group has committed no offset.
    pub(super) value: Option<u64>,
}

pub(super) fn read(file: &Path, column: Column) -> Result<Vec<Row>, String> {
    if file == Path::new("-") {
        return parse(io::stdin(), column);
    }
    parse(File::open(file).map_err(|error| error.to_string())?, column)
}

fn parse(source: impl Read + Send + 'static, column: Column) -> Result<Vec<Row>, String> {
    let (mut rows, mut header) = (Vec::new(), None);
    for line in lines::of(source).map_err(|error| error.to_string())? {
        let lines::Line { number, bytes } = line.map_err(|error| error.to_string())?;
        let text = String::from_utf8(bytes).map_err(|_| format!("line {number} isn't UTF-8"))?;
        let text = text.trim();
        if text.is_empty() || REMARKS.iter().any(|remark| text.starts_with(remark)) {
            continue;
        }
        let cells: Vec<&str> = text.split_whitespace().collect();
        let row = if cells.contains(&"TOPIC") && cells.contains(&"PARTITION") {
            Header::of(text, &cells, column).map(|found| header = Some(found)).map(|()| None)
        } else if let Some(header) = &header {
            header.row(text, &cells)
        } else if column == Column::Lag {
            Err("--by-lag needs the table of `kafka-consumer-groups --describe`, with its header".to_owned())
        } else {
            csv_row(text).map(Some)
        };
        rows.extend(row.map_err(|why| format!("line {number}: {why}"))?);
    }
    Ok(rows)
}

/// The layout of a table. Releases of Kafka differ in the columns around these.
struct Header {
    has_group: bool,
    /// The number of characters before TOPIC.
    indent: usize,
    /// The number of columns from TOPIC to the one that is read.
    distance: usize,
}

impl Header {
    fn of(text: &str, cells: &[&str], column: Column) -> Result<Self, String> {
        let wanted: &[&str] = if column == Column::Lag { &["LAG"] } else { &["CURRENT-OFFSET", "NEW-OFFSET"] };
        let has_group = cells.starts_with(&["GROUP"]);
        let rest = &cells[usize::from(has_group)..];
        let distance =
            rest.iter().position(|it| wanted.contains(it)).filter(|_| rest.starts_with(&["TOPIC", "PARTITION"]));
        let distance = distance.ok_or_else(|| format!("expected the columns TOPIC, PARTITION and {}", wanted[0]))?;
        Ok(Self { has_group, indent: text.find("TOPIC").unwrap_or(0), distance })
    }

    /// `None`: the row of a member without partitions.
    fn row(&self, text: &str, cells: &[&str]) -> Result<Option<Row>, String> {
        // A group's name may have blanks. The topic is the cell below TOPIC or, if the table isn't aligned, the first
        // that numbers follow.
        let below = text.chars().take(self.indent).collect::<String>().split_whitespace().count();
        let is_number = |cell: &&str| *cell == "-" || cell.parse::<i64>().is_ok();
        let is_topic = |at: &usize| cells.get(at + 1..=at + self.distance).is_some_and(|it| it.iter().all(is_number));
        let places = if self.has_group { 1..cells.len() } else { 0..1 };
        let at = [below]
            .into_iter()
            .chain(places)
            .find(is_topic)
            .ok_or_else(|| format!("{text:?} isn't a row of the table"))?;
        if cells[at + 1] == "-" {
            return Ok(None);
        }
        let value = cells[at + self.distance];
        Ok(Some(Row {
            group: self.has_group.then(|| cells[..at].join(" ")),
            topic: cells[at].to_owned(),
            partition: number("partition", cells[at + 1])?,
            // Kafka shows a negative lag if the group has committed since it read the end of the log.
            value: (value != "-").then(|| value.parse().unwrap_or(0)),
        }))
    }
}

/// Parses `TOPIC,PARTITION,OFFSET` or `GROUP,TOPIC,PARTITION,OFFSET`. Only the group may contain a comma.
fn csv_row(text: &str) -> Result<Row, String> {
    let unquoted = |cell: &str| {
        let quoted = cell.trim().strip_prefix('"').and_then(|it| it.strip_suffix('"'));
        quoted.map_or_else(|| cell.trim().to_owned(), |it| it.replace("\"\"", "\""))
    };
    let mut cells = text.rsplitn(4, ',').map(unquoted);
    let (Some(offset), Some(partition), Some(topic)) = (cells.next(), cells.next(), cells.next()) else {
        return Err("expected TOPIC,PARTITION,OFFSET, or the table of `kafka-consumer-groups --describe`".to_owned());
    };
    let (partition, offset) = (number("partition", &partition)?, number("offset", &offset)?);
    Ok(Row { group: cells.next(), topic, partition, value: Some(offset) })
}

fn number<T: std::str::FromStr>(what: &str, text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("the {what} is {text:?}; expected a number from 0"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "\u{feff}\r
Consumer group 'billing' has no active members.\r
\r
GROUP    TOPIC   PARTITION  CURRENT-OFFSET  LOG-END-OFFSET  LAG  CONSUMER-ID  HOST  CLIENT-ID \r
billing  orders  0          7               10              3    -            -     -\r
billing  orders  1          -               4               -    -            -     -\r
\r
GROUP      TOPIC  PARTITION  LEADER-EPOCH  CURRENT-OFFSET  LOG-END-OFFSET  LAG  CONSUMER-ID  HOST        CLIENT-ID\r
night job  2026   5          1             12              11              -1   c-1          /10.0.0.1   c\r
night job  -      -          -             -               -               -    c-2          /10.0.0.2   c\r
";

    fn shown(text: &'static str, column: Column) -> Result<Vec<String>, String> {
        let show = |it: Row| format!("{} {}/{} {:?}", it.group.unwrap_or_default(), it.topic, it.partition, it.value);
        Ok(parse(text.as_bytes(), column)?.into_iter().map(show).collect())
    }

    #[test]
    fn the_table_of_describe_yields_offsets_or_lags() {
        let offsets = ["billing orders/0 Some(7)", "billing orders/1 None", "night job 2026/5 Some(12)"];
        assert_eq!(shown(TABLE, Column::Offset).expect("valid"), offsets);
        let lags = ["billing orders/0 Some(3)", "billing orders/1 None", "night job 2026/5 Some(0)"];
        assert_eq!(shown(TABLE, Column::Lag).expect("valid"), lags);
    }

    #[test]
    fn csv_may_name_the_group() {
        let rows = shown("orders,0,7\n\"a,\"\"b\"\"\",\"orders\", 1 ,8 \n", Column::Offset).expect("valid");
        assert_eq!(rows, [" orders/0 Some(7)", "a,\"b\" orders/1 Some(8)"]);
    }

    #[test]
    fn an_error_names_the_line_and_the_cause() {
        for (text, column, expected) in [
            ("orders,0,7\norders,0,-2", Column::Offset, "line 2: the offset is \"-2\""),
            ("orders 0 7", Column::Offset, "line 1: expected TOPIC,PARTITION,OFFSET"),
            ("orders,0,7", Column::Lag, "line 1: --by-lag needs the table"),
            ("GROUP TOPIC PARTITION LAG", Column::Offset, "line 1: expected the columns TOPIC, PARTITION and CURRENT"),
            (
                "GROUP TOPIC PARTITION CURRENT-OFFSET\nError: timeout",
                Column::Offset,
                "line 2: \"Error: timeout\" isn't",
            ),
        ] {
            let error = shown(text, column).expect_err(text);
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
