//! Verifies `tests/data/options.txt`: every option of nats-server has a test of its effect, or is
//! documented as rejected or ignored and behaves so.

use std::collections::BTreeSet;

use ringmesh_config::load_text;
use ringmesh_test_support::{Kind, root};

const TABLE: &str = include_str!("../../data/options.txt");

struct Row {
    block: &'static str,
    template: &'static str,
    /// The key and its aliases.
    names: Vec<&'static str>,
    /// `rejected`, `ignored`, or the path of a test file.
    status: &'static str,
    /// The value of a probe, or the name of a test.
    rest: &'static str,
}

impl Row {
    fn name(&self) -> String {
        format!("{}.{}", self.block, self.names[0]).trim_start_matches('.').to_owned()
    }

    fn is_request(&self) -> bool {
        self.block.starts_with(char::is_uppercase)
    }

    fn is_tested(&self) -> bool {
        !matches!(self.status, "rejected" | "ignored")
    }

    /// The error of a configuration that sets `name` in this block, or else its warnings.
    fn load(&self, name: &str, value: &str) -> Result<String, String> {
        let text = self.template.replace('@', &format!("{name}: {value}"));
        load_text(text.as_bytes()).map(|loaded| loaded.warnings.concat())
    }
}

fn split(text: &str) -> (&str, &str) {
    text.split_once(' ').unwrap_or((text, ""))
}

fn rows() -> Vec<Row> {
    let (mut rows, mut block, mut template) = (Vec::new(), "", "");
    for line in TABLE.lines().skip_while(|line| *line != "[] @").filter(|line| !line.is_empty()) {
        let (first, rest) = split(line);
        if first.starts_with('[') {
            block = first.trim_matches(['[', ']']);
            template = rest;
        } else {
            let (status, rest) = split(rest);
            rows.push(Row { block, template, names: first.split(',').collect(), status, rest });
        }
    }
    assert!(rows.len() > 400, "the table was not parsed");
    rows
}

#[track_caller]
fn assert_none(problems: &[String]) {
    assert!(problems.is_empty(), "update tests/data/options.txt:\n{}", problems.join("\n"));
}

#[test]
fn the_table_is_for_the_reference_version() {
    let release = TABLE.lines().find_map(|row| row.strip_prefix("version ")).unwrap();
    for kind in [Kind::DEFAULT, Kind::NatsServer] {
        if kind.is_at_least(release) {
            assert_eq!(kind.release(), release, "run scripts/check-options for the new release");
        }
    }
}

/// Whether `name` has a test attribute or is listed in a macro that generates tests.
fn has_test(source: &str, name: &str) -> bool {
    source.split_once(&format!("fn {name}(")).is_some_and(|(before, after)| {
        let attributes = before.rsplit("\n\n").next().unwrap();
        let is_listed = |text: &str| text.split_whitespace().any(|word| word == name);
        attributes.contains("test") || is_listed(before) || is_listed(after)
    })
}

#[test]
fn named_tests_exist_and_use_their_option() {
    let mut problems = Vec::new();
    for row in rows().iter().filter(|row| row.is_tested()) {
        let path = root().join(row.status);
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        let source = read(path.with_extension("conf")) + &read(path.clone());
        let (test, word) = split(row.rest);
        let word = word.strip_prefix('~');
        if path.extension().unwrap() == "rs" && !has_test(&source, test) {
            problems.push(format!("{}: {} has no test {test}", row.name(), row.status));
        } else if !row.names.iter().chain(&word).any(|name| source.contains(name)) {
            problems.push(format!("{}: {} does not mention it", row.name(), row.status));
        }
    }
    assert_none(&problems);
}

/// The blocks and keys in the table below a heading of a page.
fn listed(page: &str, heading: &str) -> BTreeSet<(String, String)> {
    let page = std::fs::read_to_string(root().join("docs/reference").join(page)).unwrap();
    let section = page.split_once(heading).unwrap().1.split("\n#").next().unwrap();
    let mut listed = BTreeSet::new();
    for line in section.lines().filter(|line| line.starts_with('|') && line.contains('`')) {
        let cells: Vec<_> = line.split('|').collect();
        let block = cells[1].split('`').nth(1).unwrap_or_default();
        listed.extend(cells[2].split('`').skip(1).step_by(2).map(|key| (block.into(), key.into())));
    }
    listed
}

#[test]
fn the_documentation_lists_exactly_the_rejected_and_ignored_options() {
    let keys = |is_wanted: fn(&Row) -> bool| -> BTreeSet<(String, String)> {
        let rows = rows().into_iter().filter(is_wanted);
        rows.map(|row| (row.block.into(), row.names[0].into())).collect()
    };
    let rejected = listed("differences.md", "### Rejected options");
    assert_eq!(rejected, keys(|row| row.status == "rejected"));
    // Some keys of `tls` work in one block, and are ignored in another.
    let partly = keys(|row| row.block == "tls" && row.is_tested());
    let ignored = &listed("options.md", "## Ignored options") - &partly;
    assert_eq!(ignored, keys(|row| row.status == "ignored"));
}

#[test]
fn configuration_keys_are_known_rejected_or_ignored_as_listed() {
    let mut problems = Vec::new();
    for row in rows().iter().filter(|row| !row.is_request()) {
        for name in &row.names {
            // `limits` is known only as a block.
            let value = if *name == "limits" { "{}" } else { "1" };
            let loaded = row.load(name, if row.is_tested() { value } else { row.rest });
            let error = loaded.clone().err().unwrap_or_default();
            let is_rejected = error.contains(&format!("\"{name}\" is not supported yet"));
            let is_as_listed = match row.status {
                "rejected" => is_rejected,
                "ignored" => {
                    loaded.is_ok_and(|text| text.contains(name) && text.contains("ignored"))
                }
                _ => !is_rejected && !error.to_lowercase().contains("unknown field"),
            };
            if !is_as_listed {
                problems.push(format!("{} as {name}: {error:?}", row.name()));
            }
        }
    }
    assert_none(&problems);
}

#[test]
fn every_request_field_has_a_test() {
    let untested = rows().into_iter().filter(|row| row.is_request() && !row.is_tested());
    assert_none(&untested.map(|row| row.name()).collect::<Vec<_>>());
}
