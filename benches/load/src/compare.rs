//! Compares two saved runs, and says whether the second is worse.

use crate::args::CompareArgs;
use crate::error::Fault;
use crate::latency::{Curve, split_unit};
use crate::report::{PERCENTILES, key_label, show};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// What decides by default: the latency, or the result of a mode that measures none. Percentiles
/// above p99 differ too much between equal runs.
const DECIDING: [&str; 7] = [
    "p50_us",
    "p99_us",
    "out_per_s",
    "requests_per_s",
    "completed_per_s",
    "connects_per_s",
    "bytes_each",
];

/// The table of differences, and what is worse.
pub(crate) struct Comparison {
    pub(crate) table: String,
    pub(crate) fault: Option<Fault>,
}

/// # Errors
/// [`Fault::Usage`] if the files cannot be compared. An empty comparison never passes.
pub(crate) fn run(args: &CompareArgs) -> Result<Comparison, Fault> {
    let (before, after) = (Saved::read(&args.before)?, Saved::read(&args.after)?);
    compare(&before, &after, args).map_err(Fault::Usage)
}

fn compare(before: &Saved, after: &Saved, args: &CompareArgs) -> Result<Comparison, String> {
    if before.mode != after.mode {
        return Err(format!("cannot compare {} with {}", before.mode, after.mode));
    }
    let names = |saved: &Saved| saved.runs.iter().map(|run| run.0.clone()).collect::<Vec<_>>();
    // A sweep that has failed lacks its later runs, and is simply worse.
    if after.fault.is_none() && names(before) != names(after) {
        return Err(format!("the runs differ: {:?} and {:?}", names(before), names(after)));
    }
    let decides = |key: &str| match args.figures.as_slice() {
        [] => DECIDING.contains(&key),
        figures => figures.iter().any(|figure| figure == key),
    };
    let mut table = format!("before: {}\nafter:  {}\n", before.about, after.about);
    let mut worse: Vec<String> =
        after.fault.iter().map(|why| format!("it failed: {why}")).collect();
    let mut decided = Vec::new();
    for ((name, old), (_, new)) in before.runs.iter().zip(&after.runs) {
        _ = writeln!(table, "\n{name:26}{:>14}{:>14}{:>12}", "before", "after", "change");
        for (key, &old) in old {
            let Some(&new) = new.get(key) else {
                worse.extend(decides(key).then(|| format!("{key} of {name} is missing")));
                continue;
            };
            let percent = if old == new { 0.0 } else { (new / old - 1.0) * 100.0 };
            let loss = if key.ends_with("_per_s") { -percent } else { percent };
            let verdict = match (decides(key), loss > args.threshold) {
                (false, _) => "",
                (true, false) => "  ok",
                (true, true) => "  WORSE",
            };
            let (label, old, new) = (key_label(key), show(old), show(new));
            _ = writeln!(table, "{label:26}{old:>14}{new:>14}{percent:>+10.1} %{verdict}");
            if decides(key) {
                decided.push(key);
                let change = format!("{key} of {name} went from {old} to {new}");
                worse.extend((loss > args.threshold).then_some(change));
            }
        }
    }
    if worse.is_empty() {
        if let Some(key) = args.figures.iter().find(|key| !decided.contains(key)) {
            return Err(format!("--figures {key}: the runs have no such figure"));
        }
        if decided.is_empty() {
            return Err(
                "the runs have none of the default figures; name some with --figures".into()
            );
        }
    }
    let fault = (!worse.is_empty()).then(|| Fault::Worse(worse.join("; ")));
    Ok(Comparison { table, fault })
}

/// The output of `--json`, or a `.hgrm` file.
struct Saved {
    mode: String,
    about: String,
    runs: Vec<(String, BTreeMap<String, f64>)>,
    fault: Option<String>,
}

impl Saved {
    fn read(argument: &str) -> Result<Self, Fault> {
        let (path, unit) = split_unit(argument);
        let text = std::fs::read_to_string(path).map_err(Fault::os(path))?;
        let text = text.trim_start_matches('\u{feff}').trim_start();
        let saved = match text.starts_with('{') {
            true => Self::from_json(text),
            false => Curve::parse(path, text, unit).map(|curve| Self::from_curve(&curve)),
        };
        saved.map_err(|why| Fault::Usage(format!("{path}: {why}")))
    }

    fn from_json(text: &str) -> Result<Self, String> {
        let report: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let text = |value: &Value| Some(value.as_str()?.replace(char::is_control, " "));
        let run = |run: &Value| {
            let figures = run["figures"].as_object()?.iter();
            let figures = figures.filter_map(|(key, value)| Some((key.clone(), value.as_f64()?)));
            Some((text(&run["name"])?, figures.collect()))
        };
        let saved = || {
            let fault = text(&report["fault"]);
            let ending = fault.as_ref().map_or_else(String::new, |why| format!(" ({why})"));
            let (server, load) = (text(&report["server"])?, text(&report["load"])?);
            Some(Self {
                mode: format!("a run of {}", text(&report["mode"])?),
                about: format!("{server}, {load}{ending}"),
                runs: report["runs"].as_array()?.iter().map(run).collect::<Option<_>>()?,
                fault,
            })
        };
        saved().ok_or_else(|| "not the output of ringmesh-load --json".into())
    }

    fn from_curve(curve: &Curve) -> Self {
        let at = |(key, percent): (&str, f64)| {
            // 99.9 / 100 is a little more than 0.999.
            let point = curve.points.iter().find(|point| point.quantile + 1e-9 >= percent / 100.0);
            Some((key.to_owned(), point?.us))
        };
        let figures = PERCENTILES.into_iter().chain([("max_us", 100.0)]).filter_map(at).collect();
        let runs = vec![("latency".into(), figures)];
        Self { mode: "a histogram".into(), about: curve.label.clone(), runs, fault: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn saved(name: &str, figures: &Value, fault: Option<&str>) -> Saved {
        let runs = json!([{"name": name, "figures": figures}]);
        let report = json!({"mode": "m", "server": "s", "load": "l", "runs": runs, "fault": fault});
        Saved::from_json(&report.to_string()).unwrap()
    }

    fn exit_code(after: &Saved, figures: &[&str]) -> u8 {
        let old = json!({"p50_us": 100, "p99_us": 200, "max_us": 900, "out_per_s": 1000});
        let figures = figures.iter().map(|&key| key.into()).collect();
        let args =
            CompareArgs { before: String::new(), after: String::new(), threshold: 10.0, figures };
        let compared = compare(&saved("a", &old, None), after, &args);
        compared.map_or(2, |done| done.fault.map_or(0, |fault| fault.exit_code()))
    }

    #[test]
    fn only_a_deciding_figure_beyond_the_threshold_fails() {
        let after = |p99: u32, rate: u32| {
            saved(
                "a",
                &json!({"p50_us": 1, "p99_us": p99, "max_us": 9000, "out_per_s": rate}),
                None,
            )
        };
        assert_eq!(exit_code(&after(219, 901), &[]), 0);
        assert_eq!(exit_code(&after(221, 5000), &[]), 1);
        assert_eq!(exit_code(&after(200, 899), &[]), 1);
        assert_eq!(exit_code(&after(900, 1), &["p50_us"]), 0);
        assert_eq!(exit_code(&after(200, 1000), &["max_us"]), 1);
        assert_eq!(exit_code(&after(200, 1000), &["p50_us", "p98_us"]), 2);
    }

    #[test]
    fn a_failed_or_different_run_never_passes() {
        let fast = json!({"p50_us": 1, "p99_us": 2, "out_per_s": 1000});
        assert_eq!(exit_code(&saved("a", &fast, None), &[]), 0);
        assert_eq!(exit_code(&saved("a", &fast, Some("lost")), &[]), 1);
        assert_eq!(exit_code(&saved("a", &json!({"p50_us": 1}), None), &[]), 1);
        assert_eq!(exit_code(&saved("b", &fast, None), &[]), 2);
    }
}
