//! Checks the documents and alert rules against the code.

use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::command_lines::{self, CommandLine};
use super::*;

#[test]
fn cited_protocol_pages_and_headings_exist() {
    let mut headings = 0;
    for folder in ["src", "crates", "tests", "lua", "proto", "bench"] {
        for file in files(&root().join(folder), &["rs", "lua", "proto"]) {
            let text = comments(&fs::read_to_string(&file).unwrap());
            let file = file.display();
            assert!(!text.contains("protocol section"), "{file} must cite a page and a heading");

            for citation in text.split("`docs/design/protocol/").skip(1) {
                let (name, rest) = citation.split_once('`').unwrap();
                let path = root().join("docs/design/protocol").join(name);
                assert!(path.exists(), "{file} cites {name}, which does not exist");

                let Some(quoted) = rest.strip_prefix(", \"") else { continue };
                let (heading, _) = quoted.split_once('"').unwrap();
                let page = fs::read_to_string(path).unwrap();
                assert!(page.contains(&format!("# {heading}\n")), "{file}: {name} lacks {heading}");
                headings += 1;
            }
        }
    }
    assert!(headings > 20, "the test checked too little: {headings}");
}

/// Joins the comment lines of a source file, without their comment markers.
fn comments(source: &str) -> String {
    let lines: Vec<&str> = source
        .lines()
        .map(str::trim)
        .filter(|line| line.starts_with("//") || line.starts_with("--"))
        .map(|line| line.trim_start_matches(['/', '!', '-', ' ']))
        .collect();
    lines.join(" ")
}

#[test]
fn the_documented_keys_match_print_config() {
    let output = Command::new(env!("CARGO_BIN_EXE_redlockd"))
        .env_clear()
        .args(["serve", "--print-config", "--nodes-urls", "redis://r1:6379"])
        .output()
        .unwrap();
    assert!(output.status.success());

    let page = read("docs/configuration.md");
    let rows = key_rows(&String::from_utf8(output.stdout).unwrap());
    for row in &rows {
        assert!(page.contains(row.as_str()), "docs/configuration.md lacks this row:\n{row}");
    }
    assert_eq!(page.matches("| <a id=").count(), rows.len(), "the page lists an unknown key");
}

/// Converts the output of `--print-config` to one Markdown table row per key.
fn key_rows(printed: &str) -> Vec<String> {
    let mut rows = Vec::new();
    let mut prefix = String::new();
    let mut lines = printed.lines().filter(|line| !line.is_empty());
    while let Some(line) = lines.next() {
        let Some(help) = line.strip_prefix("# ") else {
            prefix = format!("{}.", line.trim_matches(['[', ']']));
            continue;
        };

        let (name, value) = lines.next().unwrap().split_once(" = ").unwrap();
        let default = match value.strip_suffix("  # default") {
            Some(_) if name.starts_with('#') => "Not set".to_owned(),
            Some(value) => format!("`{value}`"),
            None => "Required".to_owned(),
        };
        let key = format!("{prefix}{}", name.trim_start_matches("# "));
        rows.push(format!("| <a id=\"{key}\"></a>`{key}` | {default} | {help} |"));
    }
    rows
}

#[test]
fn the_documents_list_every_metric_and_no_other() {
    let readme = read("README.md");
    let page = read("docs/metrics.md");

    for (name, _, help) in redlockd_redis::metrics::CATALOGUE {
        let row = page.lines().find(|line| line.starts_with(&format!("| `{name}")));
        let row = row.unwrap_or_else(|| panic!("docs/metrics.md does not list {name}"));
        assert!(
            row.contains(help),
            "docs/metrics.md describes {name} differently from its help text: {row}"
        );
    }

    for word in [readme, page]
        .concat()
        .split(|c: char| !c.is_alphanumeric() && c != '_')
        .filter(|word| word.starts_with("redlock_"))
    {
        let known =
            redlockd_redis::metrics::CATALOGUE.iter().any(|(name, _, _)| word.starts_with(name));
        assert!(known, "a document names {word}, which does not exist");
    }
}

#[test]
fn the_alerts_use_only_metrics_and_labels_that_exist() {
    use redlockd_redis::metrics::{CATALOGUE, MetricKind};

    let alerts = read("deploy/prometheus/alerts.yml");
    let mut metrics = 0;
    for word in alerts
        .split(|c: char| !c.is_alphanumeric() && c != '_')
        .filter(|word| word.starts_with("redlock_"))
    {
        let base = ["_bucket", "_sum", "_count"].iter().find_map(|end| word.strip_suffix(*end));
        let known = CATALOGUE.iter().any(|(name, kind, _)| match kind {
            MetricKind::Counter | MetricKind::Gauge => *name == word,
            MetricKind::Seconds | MetricKind::Ratio | MetricKind::Size => {
                *name == base.unwrap_or(word)
            }
        });
        assert!(known, "the alerts name {word}, which does not exist");
        metrics += 1;
    }

    let code = ["mod.rs", "labels.rs", "node.rs"]
        .map(|name| code(&root().join("crates/redis/src/metrics").join(name)))
        .concat();
    let mut label_values = 0;
    let quoted: Vec<&str> = alerts.split('"').collect();
    for pair in quoted.windows(2) {
        let before = pair[0].trim_end_matches(['=', '!', '~']);
        // Not a label matcher, or one of Prometheus's own labels.
        if before == pair[0] || before.ends_with("job") {
            continue;
        }

        for value in pair[1].split('|') {
            let expected =
                if before.ends_with(",le") { format!(" {value},") } else { format!("\"{value}\"") };
            assert!(code.contains(&expected), "the alerts look for {value:?}, which no metric has");
            label_values += 1;
        }
    }

    assert!(metrics > 20, "the test checked too little: {metrics} metrics");
    assert!(label_values > 10, "the test checked too little: {label_values} label values");
}

fn first_word(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default()
}

#[test]
fn every_alert_is_tested_and_documented() {
    let alerts = read("deploy/prometheus/alerts.yml");
    let page = read("docs/metrics.md");
    let rules: Vec<&str> = alerts.split("- alert: ").skip(1).collect();
    let tests = read("deploy/prometheus/alerts_test.yml");
    let cases: Vec<&str> = tests.split("alertname: ").skip(1).collect();

    for rule in &rules {
        let name = first_word(rule);
        for (what, marker) in [("fires", "exp_labels:"), ("does not fire", "exp_alerts: []")] {
            let tested = cases.iter().any(|case| first_word(case) == name && case.contains(marker));
            assert!(tested, "there is no test in which {name} {what}");
        }

        let text = rule.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.contains("First step: "), "the description of {name} has no first step");

        let severity = rule.split("severity: ").nth(1).map(first_word).unwrap_or_default();
        let row = page.lines().find(|row| row.starts_with(&format!("| {severity} |"))).unwrap();
        assert!(
            severity == "warning" || row.contains(&format!("`{name}`")),
            "docs/metrics.md does not list {name} as {severity}"
        );
    }

    for case in &cases {
        let name = first_word(case);
        assert!(
            rules.iter().any(|rule| first_word(rule) == name),
            "there is a test of {name}, which does not exist"
        );
    }

    for name in page.split('`').filter(|code| code.starts_with("Redlock")) {
        assert!(
            rules.iter().any(|rule| first_word(rule) == name),
            "docs/metrics.md names {name}, which does not exist"
        );
    }
}

#[test]
fn every_alert_links_to_its_section_of_the_runbook() {
    let runbook = read("docs/troubleshooting.md");
    let mut sections: Vec<&str> = runbook
        .lines()
        .filter_map(|line| line.strip_prefix("### "))
        .filter(|heading| heading.starts_with("Redlock"))
        .collect();

    let rule_files: Vec<String> = files(&root().join("deploy/prometheus"), &["yml"])
        .iter()
        .filter(|file| file.to_string_lossy().ends_with("alerts.yml"))
        .map(|file| fs::read_to_string(file).unwrap())
        .collect();
    let mut alerts = Vec::new();
    for rule in rule_files.iter().flat_map(|text| text.split("- alert: ").skip(1)) {
        let name = first_word(rule);
        let annotation = format!("runbook_url: docs/troubleshooting.md#{}", name.to_lowercase());
        assert!(rule.lines().any(|line| line.trim() == annotation), "{name} lacks `{annotation}`");
        assert!(sections.contains(&name), "docs/troubleshooting.md lacks `### {name}`");
        alerts.push(name);
    }

    sections.retain(|section| !alerts.contains(section));
    assert!(sections.is_empty(), "docs/troubleshooting.md describes unknown alerts: {sections:?}");
    assert!(alerts.len() > 20, "the test checked too little: {alerts:?}");
}

/// Returns the repository's Markdown files below `folder`.
fn documents(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() && name != "target" && name != "node_modules" && !name.starts_with('.') {
            found.extend(documents(&path));
        } else if name.ends_with(".md") {
            found.push(path);
        }
    }
    found
}

/// Returns the link anchor of each heading and each `<a id>` element in a Markdown document.
fn anchors(text: &str) -> Vec<String> {
    let headings = text
        .lines()
        .filter(|line| line.starts_with('#'))
        .map(|line| line.trim_start_matches('#').trim());
    let name = |heading: &str| {
        let kept = heading.chars().filter(|c| c.is_alphanumeric() || *c == ' ' || *c == '-');
        kept.collect::<String>().to_lowercase().replace(' ', "-")
    };
    let ids = text.split("<a id=\"").skip(1).map(|rest| rest.split('"').next().unwrap().to_owned());
    headings.map(name).chain(ids).collect()
}

#[test]
fn links_between_documents_resolve() {
    let mut links = 0;
    let mut headings = 0;

    for document in documents(&root()) {
        let text = fs::read_to_string(&document).unwrap();
        // Every second part is a code block, in which `](` can be a generic call.
        for part in text.split("```").step_by(2).flat_map(|prose| prose.split("](").skip(1)) {
            let (target, _) = part.split_once(')').unwrap();
            let (file, heading) = target.split_once('#').unwrap_or((target, ""));
            if file.contains("://") {
                continue;
            }

            let path = if file.is_empty() {
                document.clone()
            } else {
                document.parent().unwrap().join(file)
            };
            assert!(
                path.exists(),
                "{} links to {target}, which does not exist",
                document.display()
            );
            links += 1;

            if !heading.is_empty() {
                let known = anchors(&fs::read_to_string(path).unwrap());
                assert!(
                    known.iter().any(|name| name == heading),
                    "{} links to {target}: {known:?}",
                    document.display()
                );
                headings += 1;
            }
        }
    }

    assert!(links > 20, "the test checked too little: {links} links");
    assert!(headings > 3, "the test checked too little: {headings} headings");
}

#[test]
fn every_command_is_documented() {
    let page = read("docs/commands.md");
    let cli = redlockd::commands::args::command_line();
    let commands: Vec<&str> = cli
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .map(|command| command.get_name())
        .collect();
    assert!(commands.len() >= 7, "{commands:?}");

    for command in commands {
        assert!(
            page.contains(&format!("`{command}")),
            "docs/commands.md does not mention {command}"
        );
    }
}

/// Makes `command` and its subcommands ignore the environment, and optionally accept any value.
fn adapt_parser(command: clap::Command, accepts_any_value: bool) -> clap::Command {
    command
        .mut_args(|arg| match accepts_any_value && arg.get_action().takes_values() {
            true => arg.env(None).value_parser(clap::value_parser!(String)),
            false => arg.env(None),
        })
        .mut_subcommands(|subcommand| adapt_parser(subcommand, accepts_any_value))
}

/// Returns the parser's error for `line`, if any.
///
/// Inline code may omit arguments and a flag's value. Values are not checked in a line with a
/// placeholder: a shell expansion or, in inline code, an upper-case word such as `DURATION`.
fn parse_error(line: &CommandLine) -> Option<String> {
    let is_placeholder = |word: &String| {
        word.contains('$') || (line.is_inline && word.starts_with(|c: char| c.is_ascii_uppercase()))
    };
    let has_placeholder = line.words.iter().any(is_placeholder);
    let parser = adapt_parser(redlockd::commands::args::command_line(), has_placeholder);
    let error = parser.try_get_matches_from(&line.words).err()?;

    let lacks_value =
        error.get(ContextKind::InvalidValue) == Some(&ContextValue::String(String::new()));
    let is_accepted = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => line.is_inline,
        ErrorKind::InvalidValue => line.is_inline && lacks_value,
        _ => false,
    };

    let message = error.to_string();
    (!is_accepted).then(|| message.split("\n\n").next().unwrap().to_owned())
}

#[test]
fn the_parser_accepts_every_documented_command_line() {
    let parser = redlockd::commands::args::command_line();
    let subcommands: Vec<&str> = parser.get_subcommands().map(clap::Command::get_name).collect();
    // Each of these has one wrong command line, which shows that the check can fail.
    for wrong in [
        "`redlockd aquire`",
        "`redlockd hold NAME --for DURATION\n--wrong`",
        "`redlockd acquire a --ttl soon`",
        "```sh\nredlockd acquire  # a\n```",
        "```sh\nredlockd acquire a \\\n  --wrong\n```",
        "```sh\nredlockd acquire -q a 2>&1 | A=b redlockd relase -\n```",
        "```sh\nID=\"$(redlockd acquire a --wrong)\"\n```",
        "```text\n*/5 * * * * root /usr/bin/redlockd run --wrong a -- true\n```",
        "```console\n$ redlockd get a b\nredlockd get prints this\n```",
    ] {
        let lines = command_lines::find(wrong, &subcommands);
        assert_eq!(lines.iter().filter_map(parse_error).count(), 1, "{wrong}");
    }

    let mut inline = 0;
    let mut in_blocks = 0;
    let mut errors = Vec::new();
    for document in documents(&root()) {
        for line in command_lines::find(&fs::read_to_string(&document).unwrap(), &subcommands) {
            *if line.is_inline { &mut inline } else { &mut in_blocks } += 1;
            if let Some(error) = parse_error(&line) {
                errors.push(format!("{}: {}\n  {error}", document.display(), line.words.join(" ")));
            }
        }
    }

    assert!(errors.is_empty(), "the parser rejects these command lines:\n{}", errors.join("\n"));
    assert!(inline > 100, "the test checked too little: {inline} inline");
    assert!(in_blocks > 50, "the test checked too little: {in_blocks} in blocks");
}

#[test]
fn the_changelog_and_the_packages_have_the_current_version() {
    let version = env!("CARGO_PKG_VERSION");
    for (file, expected) in [
        ("CHANGELOG.md", format!("\n## {version}")),
        ("clients/java/pom.xml", format!("<version>{version}</version>")),
        ("clients/java/README.md", format!("<version>{version}</version>")),
        ("clients/node/package.json", format!("\"version\": \"{version}\"")),
        ("clients/python/pyproject.toml", format!("version = \"{version}\"")),
        ("deploy/kubernetes/redlockd.yaml", format!("redlockd:{version}")),
        ("deploy/kubernetes-small/kustomization.yaml", format!("newTag: {version}")),
    ] {
        assert!(read(file).contains(&expected), "{file} does not contain {expected:?}");
    }
}
