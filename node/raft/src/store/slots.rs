//! Small values that are replaced as a whole (vote, purge mark, commit mark, identity): one file of
//! two slots each.
//!
//! Keeps true: a synced save is in both slots when it returns, so one damaged slot loses nothing; a
//! crash in the middle of a save leaves the value before or the value after it. An unsynced save
//! alternates between the slots and is a hint only.

use super::error::StoreError;
use super::files::{sync_dir, write_all};
use glommio::io::{BufferedFile, OpenOptions};
use narad_storage::format::slots::{OnNewer, SlotFormat};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};

const FORMAT: SlotFormat = SlotFormat {
    count_at: 24,
    body_at: 32,
    crc_at: Some(12),
    newer: OnNewer::RefuseUnchecked,
    messages: ["no slot magic", WRONG_CRC, WRONG_CRC],
    ..SlotFormat::new(b"NRDRAFTS", 1, SLOT_BYTES)
};
const WRONG_CRC: &str = "the slot's checksum is wrong";
/// Bytes of one slot: a block, so that writing one never touches the other.
const SLOT_BYTES: usize = 4096;
/// Longest value, as JSON.
pub(super) const MAX_VALUE_BYTES: usize = SLOT_BYTES - FORMAT.body_at;

/// A value found in a slot file.
pub(super) struct Slot<T> {
    /// Number of its save.
    pub(super) sequence: u64,
    /// The value.
    pub(super) value: T,
}

/// Reads a slot file with ordinary blocking I/O. `None`: it was never saved.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<Slot<T>>, StoreError> {
    let bytes = match narad_storage::read_durable(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StoreError::io(path, "read")(error)),
    };

    let slots = FORMAT.decode_file(&bytes, |(sequence, _, json)| Ok((sequence, json)));
    let mut slots = slots.map_err(|found| StoreError::NewerFormat {
        path: path.to_owned(),
        found,
        supported: FORMAT.version,
    })?;

    match (slots.newest, slots.damaged.pop()) {
        (Some((sequence, json)), damage) => {
            if let Some((number, what)) = damage {
                tracing::warn!(
                    file = %path.display(), slot = number, what,
                    "failed to read one of the two slots of a Raft state file; using the other"
                );
            }
            let value = serde_json::from_slice(json).map_err(|error| {
                StoreError::corrupt(path, 0, format!("the saved value does not parse: {error}"))
            })?;
            Ok(Some(Slot { sequence, value }))
        }
        // The second slot is unused, so the first save never returned.
        (None, None | Some((0, _))) => Ok(None),
        (None, Some((_, problem))) => Err(StoreError::corrupt(path, SLOT_BYTES as u64, problem)),
    }
}

/// Writes both slots with ordinary blocking I/O and syncs file and directory.
pub(super) fn write_blocking<T: Serialize>(
    path: &Path,
    sequence: u64,
    value: &T,
) -> Result<(), StoreError> {
    use std::os::unix::fs::FileExt;
    let slot = encode(path, sequence, value)?;
    let options = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path);
    let file = options.map_err(StoreError::io(path, "open"))?;
    for number in 0..2 {
        file.write_all_at(&slot, number * SLOT_BYTES as u64)
            .map_err(StoreError::io(path, "write"))?;
        file.sync_all().map_err(StoreError::io(path, "sync"))?;
    }
    super::files::sync_parent(path)
}

fn encode<T: Serialize>(path: &Path, sequence: u64, value: &T) -> Result<Vec<u8>, StoreError> {
    let json = serde_json::to_vec(value).expect("plain data serialises");
    if json.len() > MAX_VALUE_BYTES {
        let bytes = json.len() as u64;
        let max = MAX_VALUE_BYTES as u64;
        return Err(StoreError::TooLarge {
            path: path.to_owned(),
            what: "the value to save",
            bytes,
            max,
        });
    }
    Ok(FORMAT.encode(sequence, &[], &json))
}

/// A slot file that is open for saving.
pub(super) struct SlotFile {
    path: PathBuf,
    file: BufferedFile,
    sequence: u64,
}

impl SlotFile {
    /// Opens the file, creating it with its directory entry synced. `sequence` is the one last
    /// read.
    pub(super) async fn open(path: &Path, sequence: u64) -> Result<SlotFile, StoreError> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .buffered_open(path)
            .await;
        let file = file.map_err(StoreError::io(path, "open"))?;
        // Room for both slots from the start, so that a vote can be saved on a full disk.
        file.pre_allocate(2 * SLOT_BYTES as u64, false)
            .await
            .map_err(StoreError::io(path, "allocate"))?;
        sync_dir(path.parent().expect("a file in a directory")).await?;
        Ok(SlotFile {
            path: path.to_owned(),
            file,
            sequence,
        })
    }

    /// Saves into both slots, each synced. Not cancel-safe in the sense that the outcome is then
    /// unknown.
    pub(super) async fn save_synced<T: Serialize>(&mut self, value: &T) -> Result<(), StoreError> {
        let slot = encode(&self.path, self.sequence + 1, value)?;
        self.sequence += 1;
        for at in [0, SLOT_BYTES as u64] {
            write_all(&self.file, &self.path, slot.clone(), at).await?;
            self.file
                .fdatasync()
                .await
                .map_err(StoreError::io(&self.path, "sync"))?;
        }
        Ok(())
    }

    /// Saves into one slot, without a sync: survives the process, perhaps not the machine.
    pub(super) async fn save_hint<T: Serialize>(&mut self, value: &T) -> Result<(), StoreError> {
        let slot = encode(&self.path, self.sequence + 1, value)?;
        self.sequence += 1;
        let at = FORMAT.position(&slot);
        write_all(&self.file, &self.path, slot, at).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_has_the_bytes_of_version_1() {
        let mut saved =
            b"NRDRAFTS\x01\0\0\0\x8f\xb6\x9e\x9c\x07\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\"n1\""
                .to_vec();
        saved.resize(4096, 0);
        assert_eq!(encode(Path::new("identity"), 7, &"n1").unwrap(), saved);
        assert_eq!(FORMAT.position(&saved), 4096);
        // A newer version is refused although the checksum fails.
        saved[8] = 2;
        assert_eq!(FORMAT.decode_file(&saved, |_| Ok(())), Err(2));
    }
}
