//! A trained network with what has to be known of it, as one file.
//!
//! The file is in the safetensors format, so PyTorch and libtorch read and write it, too. Its metadata has one entry, `card`,
//! a JSON object with the fields of [`Card`] and the hash of the weights. Reading takes any bytes: what is no sound artifact
//! is an error.

use std::collections::BTreeMap;

use berth_scaling::network::PREFIX as SCALER;
use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors, serialize};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use thiserror::Error;

use super::feature_stats::Usual;
use super::features::{COUNT, SCHEMA};
use super::network::Network;

/// Largest file that is read.
const MAX_BYTES: usize = 2 << 20;
/// Name of the metadata's entry.
const CARD: &str = "card";
/// Before the names of the tensors for the order, and for placement.
const ORDER: &str = "order.";
const PLACEMENT: &str = "placement.";

/// What has to be known of a network.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Card {
    /// Its name and version, as people call it.
    pub version: String,
    /// Which features it was trained on: [`SCHEMA`].
    pub schema: u32,
    /// How it was made: the command that makes it again.
    pub recipe: String,
    /// What it was measured to do, as a table in Markdown.
    pub results: String,
    /// What the features were like in training. Without it every round is unfamiliar, and a network that has learned anything
    /// never decides on a live cluster.
    #[serde(default)]
    pub usual: Option<Usual>,
}

/// A network that can be served.
#[derive(Clone, Debug, PartialEq)]
pub struct Artifact {
    /// What has to be known of it.
    pub card: Card,
    /// For sizes.
    pub network: Network,
    /// For the order.
    pub order: Network,
    /// For placement.
    pub placement: Network,
    /// The weights of services that have their own, by `USER/NAME`. Leaders read them from the file.
    pub scalers: BTreeMap<String, Vec<f32>>,
}

/// Bytes that are no artifact for this binary.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ArtifactError {
    /// No file of this kind.
    #[error("not a learned policy artifact: {why}; hint: berth-train writes them")]
    Unreadable {
        /// What is wrong.
        why: String,
    },
    /// Trained on other features.
    #[error(
        "the artifact `{version}` was trained on features of schema {schema}, and this binary has schema {SCHEMA}; \
         hint: train it again"
    )]
    Schema {
        /// Its version.
        version: String,
        /// Its schema.
        schema: u32,
    },
    /// Weights that are not those that were written.
    #[error(
        "the artifact `{version}` is damaged: its weights have the hash {found} instead of {wanted}"
    )]
    Hash {
        /// Its version.
        version: String,
        /// What the weights have.
        found: String,
        /// What the card says.
        wanted: String,
    },
}

/// The card as it lies in the file.
#[derive(Serialize, Deserialize)]
struct Sealed {
    #[serde(flatten)]
    card: Card,
    sha256: String,
}

impl Artifact {
    /// A network that changes nothing yet.
    pub fn untrained() -> Self {
        Self {
            card: Card {
                version: "untrained".into(),
                schema: SCHEMA,
                ..Card::default()
            },
            network: Network::zeros(COUNT),
            order: Network::zeros(super::urgency::COUNT),
            placement: Network::zeros(super::placement::features::COUNT),
            scalers: BTreeMap::new(),
        }
    }

    /// A network for the order or for placement that has nothing in it is left out, so that such a file is what it was before there was one.
    fn tensors(&self) -> Vec<(String, Vec<usize>, &[f32])> {
        let optional = [(ORDER, &self.order), (PLACEMENT, &self.placement)];
        let tensors = [("", &self.network)]
            .into_iter()
            .chain(
                optional
                    .into_iter()
                    .filter(|(_, network)| !network.is_zero()),
            )
            .flat_map(|(prefix, network)| {
                network
                    .tensors()
                    .map(|(name, shape, values)| (format!("{prefix}{name}"), shape, values))
            });
        let scalers = (self.scalers.iter())
            .map(|(name, weights)| (format!("{SCALER}{name}"), vec![weights.len()], &weights[..]));
        tensors.chain(scalers).collect()
    }

    /// Hash of the weights, in hexadecimal digits.
    pub fn hash(&self) -> String {
        let mut hasher = Sha256::new();
        for (name, _, values) in self.tensors() {
            hasher.update(name);
            hasher.update(bytes(values));
        }
        hasher
            .finalize()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    /// The file. The same artifact gives the same bytes.
    pub fn write(&self) -> Vec<u8> {
        let sealed = Sealed {
            card: self.card.clone(),
            sha256: self.hash(),
        };
        let card = serde_json::to_string(&sealed).expect("strings and numbers are JSON");
        let tensors = self.tensors().into_iter();
        let data =
            Vec::from_iter(tensors.map(|(name, shape, values)| (name, shape, bytes(values))));
        let views = data.iter().map(|(name, shape, bytes)| {
            let view = TensorView::new(Dtype::F32, shape.clone(), bytes);
            (name, view.expect("shapes are those of the weights"))
        });
        // One entry only: the format keeps no order among several.
        let metadata = [(CARD.to_owned(), card)].into_iter().collect();
        serialize(views, Some(metadata)).expect("the header is small")
    }

    /// Reads a file.
    ///
    /// # Errors
    /// If it is none, is damaged, or was trained on other features.
    pub fn read(file: &[u8]) -> Result<Self, ArtifactError> {
        let unreadable = |why: String| ArtifactError::Unreadable { why };
        if file.len() > MAX_BYTES {
            return Err(unreadable(format!("more than {MAX_BYTES} bytes")));
        }
        let (_, header) =
            SafeTensors::read_metadata(file).map_err(|e| unreadable(e.to_string()))?;
        let tensors = SafeTensors::deserialize(file).map_err(|e| unreadable(e.to_string()))?;
        let card = header
            .metadata()
            .as_ref()
            .and_then(|entries| entries.get(CARD));
        let card = card.ok_or_else(|| unreadable("its metadata has no model card".into()))?;
        let Sealed { card, sha256 } = serde_json::from_str(card)
            .map_err(|e| unreadable(format!("invalid model card: {e}")))?;
        if card.schema != SCHEMA {
            let Card {
                version, schema, ..
            } = card;
            return Err(ArtifactError::Schema { version, schema });
        }
        if card.usual.as_ref().is_some_and(|usual| !usual.is_sound()) {
            return Err(unreadable(format!(
                "its model card does not have {COUNT} means and deviations"
            )));
        }
        let mut artifact = Self {
            card,
            ..Self::untrained()
        };
        fill(&mut artifact.network, "", &tensors).map_err(unreadable)?;
        for (prefix, network) in [
            (ORDER, &mut artifact.order),
            (PLACEMENT, &mut artifact.placement),
        ] {
            if tensors.names().iter().any(|name| name.starts_with(prefix)) {
                fill(network, prefix, &tensors).map_err(unreadable)?;
            }
        }
        for (name, tensor) in tensors.iter() {
            let weights = tensor
                .data()
                .as_chunks()
                .0
                .iter()
                .copied()
                .map(f32::from_le_bytes);
            (artifact.scalers).extend(
                name.strip_prefix(SCALER)
                    .map(|name| (name.to_owned(), weights.collect())),
            );
        }
        let found = artifact.hash();
        if found != sha256 {
            let (version, wanted) = (artifact.card.version, sha256);
            return Err(ArtifactError::Hash {
                version,
                found,
                wanted,
            });
        }
        Ok(artifact)
    }
}

fn fill(network: &mut Network, prefix: &str, tensors: &SafeTensors<'_>) -> Result<(), String> {
    let shapes = network.tensors().map(|(_, shape, _)| shape);
    for ((name, weights), shape) in network.tensors_mut().into_iter().zip(shapes) {
        let name = format!("{prefix}{name}");
        let found = tensors.tensor(&name).map_err(|e| e.to_string())?;
        if found.dtype() != Dtype::F32 || found.shape() != shape {
            return Err(format!("{name} is not {shape:?} of f32"));
        }
        for (weight, bytes) in weights.iter_mut().zip(found.data().as_chunks().0) {
            *weight = f32::from_le_bytes(*bytes);
        }
    }
    Ok(())
}

fn bytes(values: &[f32]) -> Vec<u8> {
    values
        .iter()
        .flat_map(|value| value.to_le_bytes())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn artifact() -> Artifact {
        let mut artifact = Artifact::untrained();
        for (_, weights) in artifact.network.tensors_mut() {
            for (weight, at) in weights.iter_mut().zip(0u16..) {
                *weight = f32::from(at) / 7.0 - 3.0;
            }
        }
        artifact.order.linear[3] = 0.5;
        artifact.placement.linear[1] = -0.5;
        artifact.scalers.insert("ada/chat".into(), vec![0.25; 3]);
        artifact.card.recipe = "berth-train \"train\"".into();
        artifact
    }

    #[test]
    fn what_is_written_is_read_to_the_bit() {
        let file = artifact().write();
        assert_eq!(Artifact::read(&file), Ok(artifact()));
        assert_eq!(file, artifact().write(), "equal artifacts are equal files");
    }

    #[test]
    fn a_changed_weight_and_another_schema_are_noticed() {
        let mut file = artifact().write();
        *file.last_mut().expect("it has weights") ^= 1;
        assert!(matches!(
            Artifact::read(&file),
            Err(ArtifactError::Hash { .. })
        ));
        let mut older = artifact();
        older.card.schema = 0;
        let error = Artifact::read(&older.write()).expect_err("another schema");
        assert!(error.to_string().contains("schema 0"), "{error}");
    }

    #[test]
    fn no_bytes_make_it_panic() {
        let file = artifact().write();
        for length in (0..file.len()).step_by(97) {
            assert!(Artifact::read(&file[..length]).is_err());
        }
        for at in 0..600.min(file.len()) {
            let mut bent = file.clone();
            bent[at] ^= 0x15;
            let _ = Artifact::read(&bent);
        }
    }
}
