//! The report's opening summary, with the safety check results, and its closing section on the
//! measurement method.

use super::super::HtmlReport;
use super::super::markup::HtmlBuilder;
use super::super::numbers::{
    format_duration, format_integer, format_significant, format_timestamp,
};
use super::heading;
use crate::driver::lock_names::NameDistribution;
use crate::report::text::build_warning;

/// The maximum number of safety violations listed in the report.
const MAX_VIOLATIONS_SHOWN: usize = 20;

impl HtmlReport<'_> {
    pub(in super::super) fn summary(&self, page: &mut HtmlBuilder) {
        let run = &self.results.run;
        page.leaf("h1", &[], "redlockd benchmark report");
        page.tag("p", &[], |line| {
            line.leaf("code", &[], &run.command);
            line.text(format_args!(
                ", {}, took {}",
                format_timestamp(&run.started),
                format_duration(run.took_s)
            ));
            let machine = &run.machine;
            if !machine.cpu_model.is_empty() {
                line.text(format_args!("; {} cores, {}", machine.cores, machine.cpu_model));
            }
        });

        if let Some(warning) = build_warning(run.optimized, run.unoptimized_proxy) {
            page.leaf("div", &[("class", &"verdict bad")], warning.trim_end());
        }
        if let Some(reason) = &run.ended_early {
            page.leaf(
                "div",
                &[("class", &"verdict bad")],
                format_args!(
                    "The benchmark ended early, so these results are incomplete: {reason}."
                ),
            );
        }
        self.safety_summary(page);
    }

    /// Writes the results of the safety checks and lists any violations.
    fn safety_summary(&self, page: &mut HtmlBuilder) {
        let checks = &self.results.checks;
        let count = |number: u64| format_integer(number as f64);
        let class = if checks.violation_count() == 0 { "verdict good" } else { "verdict bad" };

        let headline = match checks.violation_count() {
            0 if checks.grants == 0 => "No grants were checked for safety violations.".to_owned(),
            0 => "\u{2713} No safety violations were detected under load.".to_owned(),
            broken => format!("\u{2717} Safety violations detected: {}", count(broken)),
        };

        page.tag("div", &[("class", &class)], |verdict| {
            verdict.leaf("strong", &[], headline);
            if checks.grants > 0 && !self.clients_share_locks() {
                verdict.text(
                    " No two clients shared a lock, so this run did not test mutual exclusion. To \
                     test it, run several clients with --names uniform:4 --hold 5ms.",
                );
            }

            verdict.text(format_args!(
                " Checked {} grants of {} locks: {} overlapping leases; {} of {} fencing tokens \
                 did not increase; {} invalid responses; {} leftover keys in {} node checks.",
                count(checks.grants),
                count(checks.names),
                count(checks.overlaps),
                count(checks.tokens_not_rising),
                count(checks.tokens),
                count(checks.senseless_answers),
                count(checks.keys_left),
                count(checks.servers_swept),
            ));

            if checks.set_nx_grants > 0 {
                verdict.text(format_args!(
                    " Counted separately: set-nx gave {} double grants in {} grants.",
                    count(checks.set_nx_double_grants),
                    count(checks.set_nx_grants),
                ));
            }

            if !checks.lies.is_empty() {
                verdict.tag("ul", &[], |list| {
                    for violation in checks.lies.iter().take(MAX_VIOLATIONS_SHOWN) {
                        list.leaf("li", &[], violation);
                    }
                });
            }
        });
    }

    /// Returns whether any measurement had several clients that chose among the same locks.
    fn clients_share_locks(&self) -> bool {
        let results = self.results;
        let names = results.run.load.names.parse::<NameDistribution>();
        if names.is_ok_and(|names| !names.is_contended()) {
            return false;
        }

        results.rows.iter().any(|row| row.clients > 1)
            || results.open_loop.iter().any(|open| open.clients > 1)
            || results.faults.iter().any(|fault| fault.clients > 1)
    }

    /// Writes the section that describes the machine, the software versions and the workload.
    pub(in super::super) fn methodology(&self, page: &mut HtmlBuilder) {
        let run = &self.results.run;
        let load = &self.results.run.load;
        let machine = &run.machine;
        heading(page, "Measurement method", "");

        let versions: Vec<String> = run
            .versions
            .iter()
            .map(|program| format!("{} {}", program.name, program.version))
            .collect();
        let fields = [
            ("Command", run.command.clone()),
            (
                "Date",
                format!("{}, took {}", format_timestamp(&run.started), format_duration(run.took_s)),
            ),
            (
                "Machine",
                format!(
                    "{} cores, {}, {} MiB of memory, {}; load average at the start: {}",
                    machine.cores,
                    if machine.cpu_model.is_empty() { "unknown model" } else { &machine.cpu_model },
                    format_integer(machine.memory_mib as f64),
                    machine.kernel,
                    format_significant(machine.load_average)
                ),
            ),
            ("Software", versions.join(", ")),
            (
                "Each client",
                format!(
                    "repeatedly acquires and releases a lock; lock names: {}; TTL {} ms; hold time \
                     {} ms; wait timeout {} ms",
                    load.names,
                    format_integer(load.ttl_ms as f64),
                    format_significant(load.hold_ms),
                    format_integer(load.wait_ms as f64)
                ),
            ),
            (
                "Windows",
                format!(
                    "{} windows of {} after a warm-up of {}, alternating between targets; clients \
                     run on {} of the load generator",
                    load.rounds,
                    format_duration(load.window_s),
                    format_duration(load.warm_up_s),
                    if run.threads == 1 {
                        "one thread".to_owned()
                    } else {
                        format!("{} threads", run.threads)
                    }
                ),
            ),
        ];

        page.tag("dl", &[], |list| {
            for (name, value) in &fields {
                list.leaf("dt", &[], name);
                list.leaf("dd", &[], value);
            }
        });

        page.leaf(
            "p",
            &[("class", &"soft")],
            "A cycle is one acquire and one release of a lock. Rates are the median over all \
             measurement windows, and ranges show the minimum and maximum. Ratios are calculated \
             between adjacent windows, and the median ratio is shown. CPU time includes user and \
             system time.",
        );
    }
}
