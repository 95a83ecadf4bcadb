//! Reads the offsets of consumer groups as Kafka's `kafka-consumer-groups` writes them: the table of `--describe`, or
//! the CSV of `--reset-offsets --export`.

use std::collections::BTreeMap;
use std::path::Path;

use crate::commands::kafka::tool_output;

/// The column of the table from which the groups' positions are taken.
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
    /// The committed offset or the lag, depending on the [`Column`]. It is `None` if the group has committed no offset.
    pub(super) value: Option<u64>,
}

pub(super) fn read(file: &Path, column: Column) -> Result<Vec<Row>, String> {
    parse(&tool_output::read(file)?, column)
}

fn parse(text: &str, column: Column) -> Result<Vec<Row>, String> {
    let mut rows = Vec::new();
    let mut header = None;
    let mut seen = BTreeMap::new();
    tool_output::each_line(text, |text| {
        let cells: Vec<&str> = text.split_whitespace().collect();
        let row = if cells.contains(&"TOPIC") && cells.contains(&"PARTITION") {
            header = Some(Header::of(text, &cells, column)?);
            None
        } else if let Some(header) = &header {
            header.row(text, &cells, column)?
        } else if column == Column::Lag {
            return Err("--by-lag needs the table of `kafka-consumer-groups --describe`, with its header".to_owned());
        } else {
            csv_row(text)?
        };
        let Some(row) = row else { return Ok(()) };
        match seen.insert((row.group.clone(), row.topic.clone(), row.partition), row.value) {
            None => rows.push(row),
            Some(value) if value == row.value => {}
            Some(_) => return Err(format!("an earlier row has another value for {}/{}", row.topic, row.partition)),
        }
        Ok(())
    })?;
    Ok(rows)
}

/// The layout of a table, taken from its header. The columns vary between Kafka's releases, so their positions are
/// counted from the column TOPIC.
struct Header {
    has_group: bool,
    /// The number of characters before TOPIC, and before PARTITION.
    indents: [usize; 2],
    /// The number of columns from TOPIC on.
    columns: usize,
    /// The number of columns from TOPIC to the one that is read.
    distance: usize,
}

impl Header {
    fn of(text: &str, cells: &[&str], column: Column) -> Result<Self, String> {
        // The table of share groups has a column LAG too, so it would parse. But a seek would then create consumer
        // groups with the ids of those share groups.
        if cells.contains(&"START-OFFSET") {
            return Err(
                "this is a table of share groups; move those with `kafka-share-groups.sh --reset-offsets`".to_owned()
            );
        }

        let wanted: &[&str] = if column == Column::Lag { &["LAG"] } else { &["CURRENT-OFFSET", "NEW-OFFSET"] };
        let has_group = cells.starts_with(&["GROUP"]);
        let rest = &cells[usize::from(has_group)..];
        let distance =
            rest.iter().position(|it| wanted.contains(it)).filter(|_| rest.starts_with(&["TOPIC", "PARTITION"]));
        let distance = distance.ok_or_else(|| format!("expected the columns TOPIC, PARTITION and {}", wanted[0]))?;
        let indents = ["TOPIC", "PARTITION"].map(|name| text[..text.find(name).unwrap_or(0)].chars().count());
        Ok(Self { has_group, indents, columns: rest.len(), distance })
    }

    /// Parses a row of the table. Returns `None` for the row of a member that has no partitions.
    fn row(&self, text: &str, cells: &[&str], column: Column) -> Result<Option<Row>, String> {
        let at = self.topic_position(text, cells)?;
        if cells[at + 1] == "-" {
            return Ok(None);
        }
        let value = match cells[at + self.distance] {
            "-" if column == Column::Lag && cells[at + 2] != "-" => {
                return Err(format!(
                    "{}/{} has an offset, but no lag; describe the group again",
                    cells[at],
                    cells[at + 1]
                ));
            }
            "-" => None,
            // Kafka shows a negative lag if the group has committed since it read the end of the log.
            lag if column == Column::Lag => Some(lag.parse().unwrap_or(0)),
            offset => Some(number("offset", offset)?),
        };
        let before_topic = &text[..cells[at].as_ptr().addr() - text.as_ptr().addr()];
        let group = self.has_group.then(|| before_topic.trim().to_owned());
        let topic = cells[at].to_owned();
        Ok(Some(Row { group, topic, partition: number("partition", cells[at + 1])?, value }))
    }

    /// Finds the topic among a row's cells. The names of the group and of the client may have blanks.
    fn topic_position(&self, text: &str, cells: &[&str]) -> Result<usize, String> {
        let is_number = |cell: &&str| *cell == "-" || cell.parse::<i64>().is_ok();
        // Only the last cell, the client's name, may be empty. So a row that lacks more cells was truncated.
        let cells_min = self.columns - usize::from(self.columns > self.distance + 2);
        let fits = |at: &usize| {
            let row = &cells[*at..];
            row.len() >= cells_min && row[1..=self.distance].iter().all(is_number) && (row[0] == "-") == (row[1] == "-")
        };
        let possible = Vec::from_iter(if self.has_group { 1..cells.len() } else { 0..1 }.filter(fits));

        // Several positions may fit. The alignment with the header, a tab after the group, or the number of cells can
        // decide between them.
        let [topic, partition] = self.indents.map(|indent| cell_at(text, indent));
        let aligned = topic.filter(|at| partition == Some(at + 1) && text.contains("  "));
        let after_tab = text.split_once('\t').map(|(group, _)| group.split_whitespace().count());
        let without_blanks = (cells.len() == 1 + self.columns).then_some(1);
        let certain = [aligned, after_tab, without_blanks].into_iter().flatten().find(|at| possible.contains(at));
        match (certain, &possible[..]) {
            (Some(at), _) | (None, &[at]) => Ok(at),
            (None, []) => Err(format!("{text:?} isn't a row of the table")),
            (None, _) => Err(format!("the columns of {text:?} are ambiguous; keep the table's alignment, or use tabs")),
        }
    }
}

/// The position of the cell that begins after exactly `indent` characters.
fn cell_at(text: &str, indent: usize) -> Option<usize> {
    let (at, _) = text.char_indices().nth(indent).filter(|(_, first)| !first.is_whitespace())?;
    text[..at].ends_with(char::is_whitespace).then(|| text[..at].split_whitespace().count())
}

/// Parses `TOPIC,PARTITION,OFFSET` or `GROUP,TOPIC,PARTITION,OFFSET`. Returns `None` for a row of empty cells.
fn csv_row(text: &str) -> Result<Option<Row>, String> {
    let mut reader = csv::ReaderBuilder::new().has_headers(false).from_reader(text.as_bytes());
    let mut record = csv::StringRecord::new();
    reader.read_record(&mut record).map_err(|error| error.to_string())?;
    let mut cells = Vec::from_iter(&record);
    // Spreadsheets may add empty columns.
    while cells.pop_if(|cell| cell.trim().is_empty()).is_some() {}

    let (group, topic, partition, offset) = match cells[..] {
        [] => return Ok(None),
        ["", _, _, _] => return Err("the group is empty; name it, or remove the first column".to_owned()),
        [topic, partition, offset] => (None, topic, partition, offset),
        // Blanks within quotes are part of a group's name.
        [group, topic, partition, offset] if text.starts_with('"') => (Some(group), topic, partition, offset),
        [group, topic, partition, offset] => (Some(group.trim()), topic, partition, offset),
        [_, _, _, _, _, ..] => {
            return Err("it has more than four columns; a group with a comma needs quotes".to_owned());
        }
        _ => return Err(too_few_columns(text)),
    };
    Ok(Some(Row {
        group: group.map(str::to_owned),
        topic: topic.trim().to_owned(),
        partition: number("partition", partition.trim())?,
        value: Some(number("offset", offset.trim())?),
    }))
}

/// The error for a line with fewer than three columns. It names a separator that a spreadsheet may have written.
fn too_few_columns(text: &str) -> String {
    match [(';', "semicolons"), ('\t', "tabs")].into_iter().find(|(separator, _)| text.contains(*separator)) {
        Some((_, name)) => format!("the columns are separated by {name}; save the file with commas"),
        None => "expected TOPIC,PARTITION,OFFSET, or the table of `kafka-consumer-groups --describe`".to_owned(),
    }
}

fn number<T: std::str::FromStr>(what: &str, text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("the {what} is {text:?}; expected a number from 0"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutation;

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

    fn shown(text: &str, column: Column) -> Result<Vec<String>, String> {
        let show = |it: Row| format!("{} {}/{} {:?}", it.group.unwrap_or_default(), it.topic, it.partition, it.value);
        Ok(parse(text, column)?.into_iter().map(show).collect())
    }

    #[test]
    fn the_table_of_kafkas_describe_command_yields_offsets_or_lags() {
        let offsets = ["billing orders/0 Some(7)", "billing orders/1 None", "night job 2026/5 Some(12)"];
        assert_eq!(shown(TABLE, Column::Offset).expect("valid"), offsets);
        let lags = ["billing orders/0 Some(3)", "billing orders/1 None", "night job 2026/5 Some(0)"];
        assert_eq!(shown(TABLE, Column::Lag).expect("valid"), lags);
    }

    #[test]
    fn no_row_is_dropped_or_shifted_whatever_separates_its_cells() {
        let header = "GROUP TOPIC PARTITION CURRENT-OFFSET LOG-END-OFFSET LAG CONSUMER-ID HOST CLIENT-ID";
        for separator in [" ", "\t", "  ", "\u{a0}"] {
            for group in ["a", "etl", "2026", "WARN", "WARNINGS", "Note:"] {
                let text = format!("{header}\n{group} t 0 6 10 4 - - -").replace(' ', separator);
                assert_eq!(shown(&text, Column::Lag), Ok(vec![format!("{group} t/0 Some(4)")]), "{text}");
            }
        }
        for (rows, expected) in
            [("g t 0 6 100 9", "isn't a row"), ("g t 0 6 9 3 - - -\ng t 0 7 9 2 - - -", "another value")]
        {
            assert!(
                shown(&format!("{header}\n{rows}"), Column::Lag).is_err_and(|why| why.contains(expected)),
                "{rows}"
            );
        }
    }

    #[test]
    fn csv_rows_parse_with_and_without_a_quoted_group_column() {
        let rows = shown("orders,0,7\n\"a,\"\"b\"\"\",\"orders\", 1 ,8 \n", Column::Offset).expect("valid");
        assert_eq!(rows, [" orders/0 Some(7)", "a,\"b\" orders/1 Some(8)"]);
        let rows = shown("\" a \",t,0,7\n,,,\na;b , t,0,7", Column::Offset).expect("valid");
        assert_eq!(rows, [" a  t/0 Some(7)", "a;b t/0 Some(7)"]);
    }

    #[test]
    fn a_group_name_keeps_its_repeated_blanks() {
        for text in ["a  b,t,0,7,,", "GROUP TOPIC PARTITION CURRENT-OFFSET\na  b  t     0         7"] {
            assert_eq!(shown(text, Column::Offset).expect(text), ["a  b t/0 Some(7)"]);
        }
    }

    #[test]
    fn an_invalid_offsets_file_is_reported_with_its_line_and_cause() {
        for (text, column, expected) in [
            ("orders,0,7\norders,0,-2", Column::Offset, "line 2: the offset is \"-2\""),
            ("a,b;orders;0;7", Column::Offset, "line 1: the columns are separated by semicolons; save the file with"),
            ("orders\t0\t7", Column::Offset, "line 1: the columns are separated by tabs"),
            ("a,b,orders,0,7", Column::Offset, "line 1: it has more than four columns"),
            (",orders,0,7", Column::Offset, "line 1: the group is empty"),
            ("orders 0 7", Column::Offset, "line 1: expected TOPIC,PARTITION,OFFSET"),
            ("TOPIC PARTITION CURRENT-OFFSET LAG\nt 0 4 -", Column::Lag, "line 2: t/0 has an offset, but no lag"),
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

    #[test]
    fn mutated_offsets_never_panic_or_yield_more_rows_than_lines() {
        proptest::proptest!(mutation::config(500), |(text in mutation::text(&[TABLE, "billing,orders,0,7\nt,1,2"]))| {
            for column in [Column::Offset, Column::Lag] {
                assert!(parse(&text, column).unwrap_or_default().len() <= text.lines().count());
            }
        });
    }
}
