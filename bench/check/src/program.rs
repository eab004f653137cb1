//! What the programs `narad-check` and `narad-bench` share: their executor, and the check command.
//!
//! Invariants: the exit code is 0 when the run is good, and 1 when a record is lost or the run
//! failed.

use crate::check::{self, CheckArgs};
use crate::servers::Servers;
use crate::stop::Stop;
use narad_cli::stderr_line;
use serde_json::Value;
use std::error::Error;
use std::io::Write as _;
use std::process::ExitCode;
use std::rc::Rc;

/// A check, and how it reaches its cluster.
#[derive(Debug, clap::Args)]
pub struct CheckCommand {
    /// Nodes to use in turn, HOST:PORT[,HOST:PORT…]
    #[arg(
        long,
        env = "NARAD_SERVER",
        value_delimiter = ',',
        default_value = "127.0.0.1:7420"
    )]
    server: Vec<String>,
    /// Produce, consume and ack over the members' HTTP ports
    #[arg(long)]
    http: bool,
    #[command(flatten)]
    args: CheckArgs,
}

impl CheckCommand {
    /// Runs the check and prints its outcome. Returns whether the run is good.
    pub async fn run(&self, as_json: bool, stop: &Stop) -> Result<bool, Box<dyn Error>> {
        let servers = Servers::from_env(&self.server, self.http).await?;
        let outcome = check::run(&self.args, Rc::new(servers), stop).await?;

        print(as_json, &outcome.json(), || outcome.text());
        Ok(outcome.is_good())
    }
}

/// Runs a command, which returns whether the run is good, on a new executor. An error is printed
/// after the name of the `program`.
pub fn execute(
    program: &str,
    command: impl Future<Output = Result<bool, Box<dyn Error>>>,
) -> ExitCode {
    // The future is large, and a debug build would copy it into each frame that passes it on.
    let command = std::pin::pin!(command);

    match make_executor().and_then(|executor| executor.run(command)) {
        Ok(is_good) => ExitCode::from(u8::from(!is_good)),
        Err(error) => {
            stderr_line!("{program}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn make_executor() -> Result<glommio::LocalExecutor, Box<dyn Error>> {
    narad_storage::uring::check()?;

    let executor = glommio::LocalExecutorBuilder::new(glommio::Placement::Unbound)
        .io_memory(256 << 10)
        .name("bench")
        .make();
    executor.map_err(|error| {
        format!("io_uring cannot be used: {error}; raise ulimit -l to 512 KiB or more").into()
    })
}

/// Prints a result for programs or for people.
pub fn print(as_json: bool, value: &Value, text: impl FnOnce() -> String) {
    let result = match as_json {
        true => value.to_string(),
        false => text(),
    };
    // `println!` would panic if the terminal is gone.
    if let Err(error) = writeln!(std::io::stdout(), "{result}") {
        stderr_line!("cannot print the result: {error}");
    }
}
