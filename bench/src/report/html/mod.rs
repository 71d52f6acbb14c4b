//! Renders `results.json` as a self-contained HTML page that needs no network access or JavaScript.
//!
//! [`figures`] selects the data for the charts, and [`chart`] draws them.

use maud::{DOCTYPE, Html, html};

use super::labels::{counted, number};
use super::sections::{self, Section};
use super::summary;
use crate::Error;
use crate::results::{BenchResults, RunInfo};

mod chart;
mod figures;
#[cfg(test)]
mod tests;

/// Renders the complete HTML report.
pub fn page(results: &BenchResults) -> Result<String, Error> {
    let run = &results.run;
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "redlockd benchmark report, " (run.started) }
                style { (Html::from_already_escaped_const(include_str!("style.css"))) }
            }
            body {
                h1 { "redlockd benchmark report" }
                p { code { (run.command) } }
                div.verdict.passed[summary::has_passed(results)] {
                    @for paragraph in summary::paragraphs(results) {
                        p { (paragraph.text) }
                        ul { @for item in &paragraph.items { li { (item) } } }
                    }
                }
                @for (title, figures) in figures::all(results)? {
                    @if !figures.is_empty() {
                        h2 { (title) }
                        div.figures { @for figure in figures { (figure) } }
                    }
                }
                @for section in sections::all(results) { (table(&section)) }
                (method(run))
            }
        }
    };
    Ok(page.into_string())
}

fn table(section: &Section) -> Html {
    html! {
        h2 { (section.title) }
        @if !section.rows.is_empty() {
            div.scroll tabindex="0" {
                table {
                    thead { tr { @for heading in &section.head { th { (heading) } } } }
                    tbody {
                        @for row in &section.rows { tr { @for cell in row { td { (cell) } } } }
                    }
                }
            }
        }
        @for note in &section.notes { p { (note) } }
    }
}

fn method(run: &RunInfo) -> Html {
    let RunInfo { machine, load, .. } = run;
    let versions = run.versions.iter().map(|it| format!("{} {}", it.name, it.version));
    html! {
        h2 { "Measurement method" }
        dl {
            dt { "Date" }
            dd { (run.started) ", took " (number(run.took_s)) " s" }
            dt { "Machine" }
            dd {
                (machine.cores) " cores " (machine.cpu_model) ", " (machine.memory_mib) " MiB, "
                (machine.kernel) "; load average at the start: " (number(machine.load_average))
            }
            dt { "Software" }
            dd { (Vec::from_iter(versions).join(", ")) }
            dt { "Locks" }
            dd {
                "names: " (load.names) "; TTL " (load.ttl_ms) " ms; hold time " (load.hold_ms)
                " ms; wait timeout " (load.wait_ms) " ms"
            }
            dt { "Windows" }
            dd {
                (load.rounds) " of " (number(load.window_s)) " s after a warm-up of "
                (number(load.warm_up_s)) " s, with clients on "
                (counted(run.threads.into(), "thread"))
            }
        }
        p {
            "A rate is the median over all windows, and a ratio is the median of the ratios between "
            "adjacent windows. CPU time includes user and system time."
        }
    }
}
