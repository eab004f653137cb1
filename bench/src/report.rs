//! What a benchmark prints and saves. [`bars`] has what every benchmark with bounds prints.

pub mod bars;
pub mod machine;

pub use narad_check::figures::*;

use crate::error::{RigError, cannot};
use crate::plot::Chart;
use bars::BarReport;
use std::path::Path;

/// What a benchmark that moves partitions came to.
pub trait Outcome {
    /// Bars and figures.
    fn report(&self) -> &BarReport;

    /// For people; the last line is `lost: N`.
    fn text(&self) -> String;

    /// Records lost.
    fn lost(&self) -> u64;

    /// Plots, each with the name of its files.
    fn charts(&self) -> Vec<(&'static str, Chart)>;

    /// Writes all of it into `dir`, which is made where it is missing.
    fn save(&self, dir: &Path) -> Result<(), RigError> {
        let report = self.report();
        let charts = self.charts();
        save(dir, report.command, &report.json(), &self.text(), &charts)
    }
}

/// Writes `NAME.json`, `NAME.txt` and the plots into `dir`, which is made where it is missing.
pub(crate) fn save(
    dir: &Path,
    name: &str,
    json: &serde_json::Value,
    text: &str,
    charts: &[(&str, Chart)],
) -> Result<(), RigError> {
    let write = |ending: &str, content: String| {
        let path = dir.join(format!("{name}.{ending}"));
        std::fs::create_dir_all(dir)
            .and_then(|()| std::fs::write(&path, content))
            .map_err(cannot_write(&path))
    };
    write("json", format!("{json:#}\n"))?;
    write("txt", format!("{text}\n"))?;

    for (name, chart) in charts {
        chart.save(dir, name)?;
    }
    Ok(())
}

/// The error for a file or directory of the report.
pub(crate) fn cannot_write(path: &Path) -> impl FnOnce(std::io::Error) -> RigError + use<> {
    let what = format!("write {}", path.display());
    cannot(what, "name another directory with --out")
}
