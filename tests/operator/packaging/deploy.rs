//! Checks that the alerts, dashboard and runbooks refer to things that exist. `scripts/check-rules`
//! validates the PromQL.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{anchors, read, root};

const RULES: &str = "deploy/prometheus/rules.yml";
const TESTS: &str = "deploy/prometheus/rules_test.yml";
const DASHBOARD: &str = "deploy/grafana/board.json";

/// Returns the value of each YAML line that starts with `key`, ignoring list dashes.
fn values<'t>(text: &'t str, key: &'t str) -> impl Iterator<Item = &'t str> {
    text.lines()
        .filter_map(move |line| line.trim_start().trim_start_matches("- ").strip_prefix(key))
        .map(str::trim)
}

/// Returns the metric names in `text`, without histogram suffixes.
fn metrics(text: &str) -> BTreeSet<String> {
    let part = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.match_indices("rsc_")
        .filter(|(at, _)| !text[..*at].ends_with(part))
        .map(|(at, _)| text[at..].chars().take_while(|c| part(*c)).collect::<String>())
        .map(|name| {
            let base = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
            let histogram = base.filter(|base| base.ends_with("_seconds") || base.ends_with("_commands"));
            histogram.map_or(name.clone(), str::to_owned)
        })
        .collect()
}

/// Returns the metrics that the documentation mentions in backticks.
fn documented() -> BTreeSet<String> {
    read("docs/reference/metrics.md").split('`').skip(1).step_by(2).flat_map(metrics).collect()
}

/// Collects the dashboard's panel and variable queries.
fn expressions(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                match value {
                    Value::String(text) if ["expr", "query", "definition"].contains(&name.as_str()) => {
                        found.push(text.clone());
                    }
                    value => expressions(value, found),
                }
            }
        }
        Value::Array(values) => values.iter().for_each(|value| expressions(value, found)),
        _ => {}
    }
}

fn dashboard() -> Value {
    serde_json::from_str(&read(DASHBOARD)).unwrap()
}

fn alerts(rules: &str) -> Vec<&str> {
    values(rules, "alert: ").collect()
}

#[test]
fn alerts_and_dashboard_use_documented_metrics() {
    let known = documented();
    let mut queries = Vec::new();
    expressions(&dashboard(), &mut queries);
    assert!(queries.len() > 50, "only {} expressions found in the dashboard", queries.len());
    for (file, text) in [(RULES, read(RULES)), (TESTS, read(TESTS)), (DASHBOARD, queries.join("\n"))] {
        // Recording rules start with `rsc:`, so every `rsc_` name is a metric.
        let used = metrics(&text);
        assert!(used.len() > 30, "only {} metrics found in {file}", used.len());
        let unknown: Vec<_> = used.difference(&known).collect();
        assert!(unknown.is_empty(), "{file}: not documented: {unknown:?}");
    }
}

#[test]
fn keda_example_uses_a_documented_metric() {
    let used = metrics(&read("deploy/helm/examples/scaled-object.yaml"));
    assert!(!used.is_empty() && used.is_subset(&documented()), "{used:?}");
}

#[test]
fn every_alert_links_to_a_runbook_section() {
    let rules = read(RULES);
    let urls: Vec<_> = values(&rules, "runbook_url: ").collect();
    assert!((20..=27).contains(&urls.len()), "{} alerts; merge some before adding more", urls.len());
    for block in rules.split("- alert: ").skip(1) {
        let block = block.split("- record: ").next().unwrap();
        for key in ["expr: ", "severity: ", "summary: ", "description: ", "runbook_url: docs/runbooks/"] {
            assert_eq!(block.matches(key).count(), 1, "{key} in alert {}", block.lines().next().unwrap());
        }
    }
    for url in urls {
        let (path, section) = url.split_once('#').unwrap_or((url, ""));
        let page = read(path);
        assert!(section.is_empty() || anchors(&page).contains(section), "{url}: no such section");
    }
}

#[test]
fn runbooks_mention_their_alerts() {
    let rules = read(RULES);
    for block in rules.split("- alert: ").skip(1) {
        let name = block.lines().next().unwrap();
        let path = values(block, "runbook_url: ").next().unwrap().split('#').next().unwrap();
        assert!(read(path).contains(&format!("`{name}`")), "{path} does not name {name}");
    }
}

#[test]
fn runbooks_mention_only_existing_alerts() {
    let rules = read(RULES);
    let known: BTreeSet<_> = alerts(&rules).into_iter().collect();
    for entry in std::fs::read_dir(root().join("docs/runbooks")).unwrap() {
        let text = std::fs::read_to_string(entry.unwrap().path()).unwrap();
        for word in text.split('`').skip(1).step_by(2).filter(|word| word.starts_with("Rsc")) {
            assert!(known.contains(word), "no alert {word}");
        }
    }
}

#[test]
fn every_alert_has_firing_and_quiet_tests() {
    let (rules, tests) = (read(RULES), read(TESTS));
    let quiet: BTreeSet<_> = tests
        .lines()
        .filter(|line| line.ends_with("exp_alerts: [] }"))
        .filter_map(|line| line.split("alertname: ").nth(1)?.split(',').next())
        .collect();
    let fires: BTreeSet<_> = tests
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix("- { labels: '{alertname=\"")?.split('"').next())
        .collect();
    let known: BTreeSet<_> = alerts(&rules).into_iter().collect();
    assert_eq!(known.len(), alerts(&rules).len(), "duplicate alert name");
    assert_eq!(quiet, known, "alerts with a non-firing test");
    assert_eq!(fires, known, "alerts with a firing test");
}

#[test]
fn dashboard_never_shows_missing_data_as_zero() {
    let dashboard = dashboard();
    let mut seen = 0;
    for panel in dashboard["panels"].as_array().unwrap() {
        if panel["type"] == "row" {
            continue;
        }
        seen += 1;
        let (title, defaults) = (&panel["title"], &panel["fieldConfig"]["defaults"]);
        assert_eq!(defaults["noValue"], "missing", "{title}");
        assert!(defaults["unit"].is_string(), "{title} has no unit");
        let spans = &defaults["custom"]["spanNulls"];
        assert!(spans.is_null() || spans == false, "{title} draws over gaps");
        for target in panel["targets"].as_array().unwrap() {
            let expression = target["expr"].as_str().unwrap();
            assert!(!expression.contains("vector("), "{title} substitutes a default value: {expression}");
            assert_eq!(target["datasource"]["uid"], "${datasource}", "{title}");
        }
    }
    assert!(seen > 40, "only {seen} panels found");
}
