//! Persists the fence: the position of the newest directive seen, by which the agent recognises stale leaders. The file
//! has 28 bytes, and is overwritten in place.
//!
//! The layout is little-endian: cluster ID, term and applied index (`u64` each), then their CRC-32 (`u32`). A write
//! this small cannot be torn by a process crash. The file is synced only when the cluster or term changes: losing the
//! index in a machine crash is harmless, because no task survives one.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;

use berth_agent_core::Fence;

const FILE_BYTES: usize = 28;

#[derive(Debug)]
pub(crate) struct FenceFile {
    file: File,
    saved: Fence,
}

impl FenceFile {
    /// Opens or creates the file.
    ///
    /// # Errors
    /// A corrupt file is an error, because the operator must then decide which cluster this node serves.
    pub(crate) fn open(path: &Path) -> std::io::Result<Self> {
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let saved = match bytes.len() {
            0 => Fence::default(),
            _ => decode(&bytes).ok_or_else(|| {
                let message = format!(
                    "{} is damaged; remove it if this node's tasks may be forgotten",
                    path.display()
                );
                std::io::Error::new(std::io::ErrorKind::InvalidData, message)
            })?,
        };
        Ok(Self { file, saved })
    }

    pub(crate) fn saved(&self) -> Fence {
        self.saved
    }

    pub(crate) fn save(&mut self, fence: Fence) -> std::io::Result<()> {
        self.file.write_all_at(&encode(fence), 0)?;
        if fence.cluster_id != self.saved.cluster_id || fence.term != self.saved.term {
            self.file.sync_data()?;
        }
        self.saved = fence;
        Ok(())
    }
}

fn encode(fence: Fence) -> [u8; FILE_BYTES] {
    let mut bytes = [0; FILE_BYTES];
    bytes[..8].copy_from_slice(&fence.cluster_id.to_le_bytes());
    bytes[8..16].copy_from_slice(&fence.term.to_le_bytes());
    bytes[16..24].copy_from_slice(&fence.applied.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..24]);
    bytes[24..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<Fence> {
    let ([cluster_id, term, applied], _crc) = bytes.as_chunks::<8>() else {
        return None;
    };
    let fence = Fence {
        cluster_id: u64::from_le_bytes(*cluster_id),
        term: u64::from_le_bytes(*term),
        applied: u64::from_le_bytes(*applied),
    };
    // Encoding it again verifies the checksum and the length.
    (encode(fence).as_slice() == bytes).then_some(fence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_fence_is_read_back_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("fence");
        let fence = |term, applied| Fence {
            cluster_id: 9,
            term,
            applied,
        };
        let mut file = FenceFile::open(&path).unwrap();
        assert_eq!(file.saved(), Fence::default());
        file.save(fence(1, 5)).unwrap();
        file.save(fence(1, 6)).unwrap();
        assert_eq!(FenceFile::open(&path).unwrap().saved(), fence(1, 6));

        // Flip a bit of the applied index.
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[17] ^= 4;
        std::fs::write(&path, bytes).unwrap();
        assert!(FenceFile::open(&path).is_err());
    }
}
