//! The offsets of `--from`.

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
    /// The offset at which this partition must begin. `None` stands for the oldest record that is
    /// kept, as a bare 0 does. A 0 in a list is meant exactly, since a hint has it for a partition
    /// that was empty.
    pub(super) fn named_offset(&self, partition: u32) -> Option<u64> {
        match self.from.as_ref()? {
            FirstOffsets::One(0) => None,
            FirstOffsets::One(offset) => Some(*offset),
            FirstOffsets::Each(offsets) => offsets.get(&partition).copied(),
        }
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
