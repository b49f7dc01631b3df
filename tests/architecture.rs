//! Keeps the tables of ARCHITECTURE.md in step with the code.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::path::Path;

/// A newcomer follows these functions, types and fields from file to file.
#[test]
fn the_items_that_the_architecture_names_are_there() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(root.join("ARCHITECTURE.md")).unwrap();
    let mut steps = 0;
    for line in text.lines().filter(|line| line.starts_with("| ")) {
        let cells: Vec<_> = line.split(" | ").collect();
        let [_, file, items, ..] = cells[..] else { continue };
        let file = file.trim_matches('`');
        if !file.ends_with(".rs") {
            continue;
        }
        let source = std::fs::read_to_string(root.join(file)).expect(file);
        for item in items.split('`').skip(1).step_by(2) {
            let definitions = [("fn", "("), ("fn", "<"), ("struct", " "), ("pub", ":")];
            let is_there = definitions
                .iter()
                .any(|(keyword, next)| source.contains(&format!("{keyword} {item}{next}")));
            assert!(is_there, "ARCHITECTURE.md names {item} in {file}");
            steps += 1;
        }
    }
    assert!(steps > 40, "only {steps} items are named");
}
