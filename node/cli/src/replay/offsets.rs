//! The offsets of `--from`, and the options with which a replay goes on where it has stopped.

use super::ReplayArgs;
use narad_text::user_input::number::parse_integer;
use std::collections::BTreeMap;

/// The value of `--from`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FirstOffsets {
    /// In the partition that `--partition` names.
    One(u64),
    /// By partition.
    Each(BTreeMap<u32, u64>),
}

impl FirstOffsets {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        if !text.contains(':') {
            return Ok(Self::One(parse_integer(text)?));
        }

        let mut offsets = BTreeMap::new();
        for pair in text.split(',') {
            let form = "write PARTITION:OFFSET for each partition, as in 0:120,1:85";
            let (partition, offset) = pair.split_once(':').ok_or(form)?;
            let partition: u32 = parse_integer(partition)?;
            let offset = parse_integer(offset)?;
            if offsets.insert(partition, offset).is_some() {
                return Err(format!("partition {partition} is named twice"));
            }
        }
        Ok(Self::Each(offsets))
    }
}

impl ReplayArgs {
    /// The offset that the user has named for this partition, or else 0.
    pub(super) fn first_offset(&self, partition: u32) -> u64 {
        match &self.from {
            None => 0,
            Some(FirstOffsets::One(offset)) => *offset,
            Some(FirstOffsets::Each(offsets)) => offsets.get(&partition).copied().unwrap_or(0),
        }
    }

    /// How to go on at these offsets. An age would have moved on, so the time is given in ms.
    pub(super) fn resume_hint(&self, offsets: &BTreeMap<u32, u64>) -> String {
        let mut hint = match self.partition {
            Some(partition) => {
                let offset = offsets.get(&partition).copied().unwrap_or(0);
                format!("go on with --from {offset} --partition {partition}")
            }
            None => {
                let pairs = offsets.iter().map(|(index, at)| format!("{index}:{at}"));
                format!("go on with --from {}", Vec::from_iter(pairs).join(","))
            }
        };

        hint.extend(self.to.map(|to| format!(" --to {to}")));
        hint.extend(self.from_time.map(|ms| format!(" --from-time {ms}")));
        hint
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_offset_or_one_for_each_partition_is_read() {
        assert_eq!(FirstOffsets::parse("120"), Ok(FirstOffsets::One(120)));
        let each = FirstOffsets::Each([(0, 120), (3, 85)].into());
        assert_eq!(FirstOffsets::parse("0:120,3:85"), Ok(each));
    }

    #[test]
    fn an_unclear_list_is_refused() {
        for text in ["", "0:1,2", "0:1,0:2", "0:", ":1", "0:-1", "0:1,"] {
            assert!(FirstOffsets::parse(text).is_err(), "{text}");
        }
    }
}
