//! `narad-bench neighbours`: what a user who sends all it can costs a quiet one.
//!
//! Invariants: the two users run on separate threads, so the quiet one's times hold no wait of this
//! program's own. A call that fails ends the run, but the loud user may be answered `busy`.

use crate::cpu::Cpu;
use crate::error::{RigError, call};
use crate::node::{Cluster, certificates};
use crate::report::bars::{Bar, BarReport, Bound, Pairs};
use crate::report::machine::Machine;
use crate::rig::bench_cluster::ClusterArgs;
use crate::rig::callers::{Caller, value};
use crate::rig::drive::{self, Slot, Until};
use crate::rig::rounds::{Rounds, compare, each};
use crate::stop::Stop;
use narad_core::access::Principal;
use narad_wire::client::{Client, ClientOptions, Credentials, Record, Settings};
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::runtime::Glommio;
use narad_wire::tls::{Tls, TlsMode};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// The quiet user's calls a second, of one record each.
const QUIET_RATE: f64 = 200.0;
const RECORD_BYTES: usize = 1 << 10;
/// The loud user's connections, its calls at a time, and the records of a call.
const LOUD: (usize, usize, usize) = (16, 256, 1_000);

/// The quiet user's p99 may always be this long.
const P99_MAX_US: f64 = 50_000.0;
/// A longer p99 may be at most this multiple of the quiet user's p99 without the loud user.
const P99_MAX_SLOWDOWN: f64 = 10.0;

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct NeighboursArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub cluster: ClusterArgs,
    /// The node's memory budget
    #[arg(long, default_value = "512MiB", value_name = "BYTES")]
    pub memory: String,
    /// Length of each measurement, in ms
    #[arg(long, default_value_t = 2_000, value_name = "MS")]
    pub slot_ms: u64,
    /// Another narad program, for the loud user's rate when it is alone
    #[arg(long, value_name = "PATH")]
    pub baseline: Option<PathBuf>,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

/// Produces to the topic of the user's own name.
struct User {
    name: &'static str,
    clients: Vec<Client>,
    batch: Vec<Record>,
}

impl User {
    fn new(
        name: &'static str,
        server: &str,
        certs: &Path,
        connections: usize,
        records: usize,
    ) -> Result<Rc<Self>, RigError> {
        let holder = Principal::User {
            name: name.into(),
            secret: None,
        };
        let tls = Tls::load(certs, holder, TlsMode::Required).map_err(std::io::Error::other)?;
        let client = |_| {
            let credentials = Credentials {
                tls: Some(tls.clone()),
                login: None,
            };
            Client::secure(
                Glommio,
                ClientOptions::new(vec![server.into()]),
                credentials,
            )
        };
        Ok(Rc::new(Self {
            name,
            clients: (0..connections).map(client).collect(),
            batch: vec![Record::new(value(RECORD_BYTES)); records],
        }))
    }
}

impl Caller for User {
    async fn call(&self, at: usize) -> Result<u64, WireError> {
        let client = &self.clients[at % self.clients.len()];
        let mut stored = 0;
        for result in client.produce_once(self.name, &self.batch, None).await? {
            match result {
                Ok(_) => stored += 1,
                Err(fault) if fault.code == ErrorCode::Busy && self.name == "loud" => {}
                Err(fault) => return Err(fault.into()),
            }
        }
        Ok(stored)
    }

    fn record_bytes(&self) -> u64 {
        RECORD_BYTES as u64
    }
}

fn flood(server: &str, certs: &Path, time: Duration, stop: &Stop) -> Result<Slot, RigError> {
    let executor = glommio::LocalExecutorBuilder::default()
        .io_memory(256 << 10)
        .make();
    executor.map_err(std::io::Error::from)?.run(async {
        let (connections, calls, records) = LOUD;
        let loud = User::new("loud", server, certs, connections, records)?;
        drive::closed(&loud, calls, Until::Time(time), &Cpu::default(), stop).await
    })
}

/// Runs everything.
pub async fn run(args: &NeighboursArgs, stop: &Stop) -> Result<BarReport, RigError> {
    let machine = Machine::of(&args.cluster.dir);
    let narad = crate::rig::place::program(args.cluster.narad.as_ref());
    let mut place = Cluster::start(&narad, &args.cluster.dir, 0)?;
    place.keep = args.cluster.keep;

    let certs = place.dir().join("certs");
    certificates(
        &narad,
        &certs,
        &[&["node", "b1"], &["user", "quiet"], &["user", "loud"]],
    )?;

    let flags = [
        "--certs-dir",
        &certs.to_string_lossy(),
        "--tls=optional",
        "--access=off",
        "--memory",
        &args.memory,
    ];
    let start = |program: &Path| Cluster::start_with(program, place.dir(), 1, &flags);

    let mut bars = Vec::new();
    if let Some(baseline) = &args.baseline {
        let rates = Rounds::USUAL.of_two("the loud user alone", async |side| {
            loud_alone(&start([&narad, baseline][side])?, &certs, args, stop).await
        });
        compare(
            &mut bars,
            "the loud user alone / at the baseline",
            rates.await?,
            Bound::AtLeast(0.95),
        );
    }

    let mut cluster = start(&narad)?;
    cluster.keep = args.cluster.keep;
    let rounds = side_by_side(&cluster, certs.clone(), args, stop).await?;

    let over_bound =
        |[alone, beside, ..]: &[f64; 4]| beside / P99_MAX_US.max(P99_MAX_SLOWDOWN * alone);
    let shares = each(&rounds, over_bound);
    bars.push(Bar::paired(
        "the quiet user's p99 / 50 ms, or 10 times alone",
        &shares,
        Bound::AtMost(1.0),
    ));

    let of = |at: usize| Pairs::of(&each(&rounds, |round| round[at]));
    let figures = json!({"p99_alone_us": of(0), "p99_beside_us": of(1), "beside_over_alone": of(2), "loud_bytes_per_s": of(3)});
    Ok(BarReport {
        command: "neighbours",
        machine,
        bars,
        figures,
    })
}

/// Bytes a second.
async fn loud_alone(
    cluster: &Cluster,
    certs: &Path,
    args: &NeighboursArgs,
    stop: &Stop,
) -> Result<f64, RigError> {
    let (connections, calls, records) = LOUD;
    let loud = User::new("loud", &cluster.servers()[0], certs, connections, records)?;
    let settings = Settings::default();
    call(
        "creating a topic",
        loud.clients[0]
            .create_topic("loud", 1, None, &settings)
            .await,
    )?;
    let until = Until::Time(Duration::from_millis(args.slot_ms));
    Ok(drive::closed(&loud, calls, until, &Cpu::default(), stop)
        .await?
        .bytes_per_s())
}

/// For each round: the quiet user's p99 alone and beside the loud one, their ratio, and the loud
/// user's bytes a second.
async fn side_by_side(
    cluster: &Cluster,
    certs: PathBuf,
    args: &NeighboursArgs,
    stop: &Stop,
) -> Result<Vec<[f64; 4]>, RigError> {
    let server = cluster.servers().remove(0);
    let time = Duration::from_millis(args.slot_ms);
    let quiet = User::new("quiet", &server, &certs, 1, 1)?;

    let create = async |name| {
        let settings = Settings::default();
        call(
            "creating a topic",
            quiet.clients[0]
                .create_topic(name, 1, None, &settings)
                .await,
        )
    };
    create("quiet").await?;

    let p99_us = async || {
        let slot = drive::open(&quiet, 1, QUIET_RATE, time, &Cpu::default(), stop).await?;
        Ok::<_, RigError>(slot.us(0.99) as f64)
    };

    // One side only, because the loud user always begins after the quiet one was measured alone.
    let rounds = Rounds::USUAL.of_many("neighbours", 1, async |_| {
        create("loud").await?;
        let alone = p99_us().await?;
        let own = (server.clone(), certs.clone(), stop.clone());
        let loud = std::thread::spawn(move || flood(&own.0, &own.1, time, &own.2));
        let beside = p99_us().await;
        let loud = loud.join().expect("the loud user does not panic")?;
        let beside = beside?;

        call(
            "deleting a topic",
            quiet.clients[0].delete_topic("loud").await,
        )?;
        // Its space is freed in steps.
        glommio::timer::sleep(time).await;
        Ok([alone, beside, beside / alone, loud.bytes_per_s()])
    });
    Ok(rounds.await?.remove(0))
}
