//! `narad-bench storage`: the log on this disk, against a raw io_uring loop on the same disk.
//!
//! Invariants: every bar of a ratio is the median of pairs that took turns in this run;
//! the raw loop's space is in the state that the bar's name says; everything written is removed.

mod append;
mod opening;
pub mod place;
pub(crate) mod reading;
mod sample;

use crate::error::RigError;
use crate::report::bars::{Bar, BarReport};
use crate::report::machine::Machine;
use crate::rig::rounds::Rounds;
use crate::stop::Stop;
use crate::units::parse_bytes;
use place::Place;
use serde_json::{Map, Value};
use std::path::PathBuf;

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct StorageArgs {
    /// A directory on the disk that is measured; not tmpfs
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    pub dir: PathBuf,
    /// Pairs of each bar, at least 9
    #[arg(long, default_value_t = 31, value_name = "N")]
    pub pairs: usize,
    /// Size of the small partition that is opened
    #[arg(long, default_value = "1GiB", value_parser = parse_bytes, value_name = "SIZE")]
    pub small: u64,
    /// Size of the large partition that is opened; 0 leaves opening out
    #[arg(long, default_value = "10GiB", value_parser = parse_bytes, value_name = "SIZE")]
    pub large: u64,
    /// Only bars whose name contains this
    #[arg(long, value_name = "TEXT")]
    pub only: Option<String>,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

/// Everything measured beside the bars, by name.
type Figures = Map<String, Value>;

/// Runs all bars.
pub async fn run(args: &StorageArgs, stop: &Stop) -> Result<BarReport, RigError> {
    Rounds::check("--pairs", args.pairs)?;
    let place = Place::new(&args.dir)?;
    narad_storage::prepare_executor(place.dir()).await?;
    narad_storage::memory::use_huge_pages_for_disk_buffers();
    let machine = Machine::of(place.dir());

    let mut figures = Figures::default();
    let mut bars: Vec<Bar> = Vec::new();
    let pairs = args.pairs;
    let wanted = |name: &str| {
        args.only
            .as_ref()
            .is_none_or(|text| name.contains(text.as_str()))
    };

    for shape in append::BARS.iter().chain(&append::FIGURES) {
        if wanted(shape.name) {
            stop.check()?;
            let bar = append::bandwidth(&place, shape, pairs, &mut figures);
            let bar = bar.await?;
            if shape.depth == 1 {
                bars.push(bar);
            }
        }
    }

    if wanted("one 1 KiB append") {
        stop.check()?;
        bars.push(append::single(&place, pairs, &mut figures).await?);
    }
    if wanted("appenders") {
        stop.check()?;
        bars.push(append::shared(&place, pairs, &mut figures).await?);
    }
    if wanted("sequential read") {
        stop.check()?;
        bars.push(reading::sequential(&place, pairs, &mut figures).await?);
    }
    if wanted("opening") && args.large > 0 {
        stop.check()?;
        let opened = opening::growth(&place, args.small, args.large, stop, &mut figures).await?;
        bars.extend(opened);
    }

    if bars.is_empty() {
        let only = args.only.as_deref().unwrap_or_default();
        return Err(RigError::Failed(format!("no bar has '{only}' in its name")));
    }
    Ok(BarReport {
        command: "storage",
        machine,
        bars,
        figures: Value::Object(figures),
    })
}
