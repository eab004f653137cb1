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
        let write = |ending: &str, content: String| {
            let path = dir.join(format!("{}.{ending}", report.command));
            std::fs::create_dir_all(dir)
                .and_then(|()| std::fs::write(&path, content))
                .map_err(cannot(
                    format!("write {}", path.display()),
                    "name another directory with --out",
                ))
        };
        write("json", format!("{:#}\n", report.json()))?;
        write("txt", format!("{}\n", self.text()))?;
        for (name, chart) in self.charts() {
            chart.save(dir, name)?;
        }
        Ok(())
    }
}
