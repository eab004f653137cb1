//! Saved Raft logs, applied by today's rules.
//!
//! A node applies its log again at every start, and the log holds refused commands too. If a rule
//! has changed meanwhile, the node may admit a member that its peers refused, or choose other
//! owners for a topic. So each saved command must keep its reply for good, however old the release
//! that it concerns.
//!
//! Each `.txt` file here is the log of one cluster. Its lines are comments, or one of these:
//!
//! ```text
//! INDEX COMMAND => REPLY
//! snapshot => STATE
//! ```
//!
//! To add a case, append lines without ` => `, and run the tests with `NARAD_WRITE_FIXTURES=1`.
//! That completes the new lines, and never changes another.

use narad_core::access::AccessChange;
use narad_core::ids::RaftIndex;
use narad_core::meta::{
    ClaimAction, Command, MetaState, RateUnit, RedriveStatus, Refusal, RunOutcome, Setting, Timing,
};
use serde::de::value::{MapDeserializer, StrDeserializer};
use serde::de::{DeserializeOwned, Error};
use std::fmt;

const LOGS: [&str; 5] = [
    "commands.txt",
    "dead_members.txt",
    "finalization.txt",
    "placement.txt",
    "upgrades.txt",
];
const ARROW: &str = " => ";
const SNAPSHOT: &str = "snapshot";

fn path(log: &str) -> String {
    format!("tests/replay/{log}")
}

fn read(log: &str) -> String {
    std::fs::read_to_string(path(log)).unwrap()
}

fn is_comment(line: &str) -> bool {
    line.is_empty() || line.starts_with('#')
}

/// Applies a line, and returns it as today's code would save it.
fn replay(state: &mut MetaState, line: &str) -> String {
    let input = line.split_once(ARROW).map_or(line, |(input, _)| input);
    if input == SNAPSHOT {
        let snapshot = serde_json::to_string(state).unwrap();
        return format!("{SNAPSHOT}{ARROW}{snapshot}");
    }

    let (index, command) = input.split_once(' ').expect(line);
    let command: Command = serde_json::from_str(command).expect(line);
    let reply = state.apply(RaftIndex(index.parse().expect(line)), &command);

    // The last release reads what this one writes, so a command must keep its encoding too.
    let command = serde_json::to_string(&command).unwrap();
    let reply = serde_json::to_string(&reply).unwrap();
    format!("{index} {command}{ARROW}{reply}")
}

#[test]
fn every_saved_command_has_its_saved_reply_and_leads_to_the_saved_state() {
    let may_complete = std::env::var_os("NARAD_WRITE_FIXTURES").is_some();

    for log in LOGS {
        let saved = read(log);
        let mut state = MetaState::default();
        let mut completed = String::new();

        for (number, line) in (1..).zip(saved.lines()) {
            let today = match is_comment(line) {
                true => line.to_owned(),
                false => replay(&mut state, line),
            };
            if line.contains(ARROW) || !may_complete {
                assert!(
                    today == line,
                    "{log}:{number}\nsaved: {line}\ntoday: {today}"
                );
            }
            completed += &today;
            completed.push('\n');
        }

        let last_line = completed.lines().last().unwrap();
        assert!(
            last_line.starts_with(SNAPSHOT),
            "{log} lacks its final state"
        );
        if may_complete {
            std::fs::write(path(log), completed).unwrap();
        }
    }
}

#[test]
fn a_node_that_starts_from_a_saved_snapshot_goes_on_alike() {
    for log in LOGS {
        let mut state = MetaState::default();

        for line in read(log).lines().filter(|line| !is_comment(line)) {
            if let Some((SNAPSHOT, snapshot)) = line.split_once(ARROW) {
                state = serde_json::from_str(snapshot).expect(log);
            }
            assert_eq!(replay(&mut state, line), line, "{log}");
        }
    }
}

/// The names of an enum's variants. Serde lists them only when it refuses an unknown one.
#[derive(Debug)]
struct Variants(&'static [&'static str]);

impl Variants {
    /// For an enum whose variant is the value of the field `tag`.
    fn by_tag<T: DeserializeOwned>(tag: &str) -> Self {
        let unknown = MapDeserializer::new([(tag, "?")].into_iter());
        T::deserialize(unknown).err().unwrap()
    }

    /// For an enum whose variant is a string, or the name of a field.
    fn by_name<T: DeserializeOwned>() -> Self {
        T::deserialize(StrDeserializer::new("?")).err().unwrap()
    }
}

impl Error for Variants {
    fn custom<T: fmt::Display>(message: T) -> Self {
        panic!("not an unknown variant: {message}")
    }

    fn unknown_variant(_: &str, expected: &'static [&'static str]) -> Self {
        Self(expected)
    }
}

impl fmt::Display for Variants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "one of {:?}", self.0)
    }
}

impl std::error::Error for Variants {}

#[test]
fn the_logs_have_every_variant_of_a_command_and_of_its_parts() {
    let logs = LOGS.map(read).concat();
    let mut missing = Vec::new();

    for (before, variants) in [
        (r#""command":"#, Variants::by_tag::<Command>("command")),
        (r#""kind":"#, Variants::by_tag::<AccessChange>("kind")),
        (r#""refusal":"#, Variants::by_tag::<Refusal>("refusal")),
        (r#""action":{"#, Variants::by_name::<ClaimAction>()),
        (r#""timing":{"#, Variants::by_name::<Timing>()),
        (r#""per":"#, Variants::by_name::<RateUnit>()),
        ("", Variants::by_name::<RedriveStatus>()),
        ("", Variants::by_name::<RunOutcome>()),
        ("", Variants::by_name::<Setting>()),
    ] {
        let texts = variants.0.iter().map(|name| format!("{before}\"{name}\""));
        missing.extend(texts.filter(|text| !logs.contains(text)));
    }

    // Only the leader gives this refusal, before a command enters the log.
    assert_eq!(missing, [r#""refusal":"no_room""#]);
}
