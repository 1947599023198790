//! The file format for trained networks and their model card.
//!
//! The format is safetensors, so PyTorch and libtorch can read and write it too. The metadata has one entry, `card`: a
//! JSON object with the fields of [`ModelCard`] and the hash of the weights. Malformed input yields an error, never a
//! panic.

use std::collections::BTreeMap;

use berth_placement::AgentNetwork;
use berth_placement::network::TENSORS as AGENT_TENSORS;
use berth_scaling::network::TENSOR_PREFIX as SCALER_PREFIX;
use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors, serialize};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use thiserror::Error;

use super::feature_stats::FeatureStats;
use super::features::{COUNT as SIZING_FEATURES, SCHEMA};
use super::network::ScoringNetwork;

const MAX_FILE_BYTES: usize = 2 << 20;
const CARD_KEY: &str = "card";
/// Prefixes of each network's tensor names.
const SIZING_PREFIX: &str = "";
const AGENT_PREFIX: &str = "agent.";
/// The networks of releases before 0.5 that the agent has replaced, with their numbers of features.
const RETIRED_NETWORKS: [(&str, usize); 2] = [("order", 10), ("placement", 19)];

/// The provenance of an artifact.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelCard {
    /// Human-readable name and version.
    pub version: String,
    /// The feature [`SCHEMA`] on which the networks were trained.
    pub schema: u32,
    /// The command that reproduces the artifact.
    pub recipe: String,
    /// Evaluation results, as a Markdown table.
    pub results: String,
    /// The feature distribution in training. Without it, every round counts as out of distribution, so a trained
    /// network never decides on a live cluster.
    #[serde(default, rename = "usual")]
    pub feature_stats: Option<FeatureStats>,
}

/// The learned policy's networks, with their model card.
#[derive(Clone, Debug, PartialEq)]
pub struct ModelArtifact {
    pub card: ModelCard,
    /// Scores job sizes and GPU models.
    pub sizing: ScoringNetwork,
    /// Chooses each placement. Without it, the rule does.
    pub agent: Option<AgentNetwork>,
    /// Networks that are no longer used, by name. They are kept because the file's hash covers them.
    pub retired: BTreeMap<&'static str, ScoringNetwork>,
    /// Per-service autoscaler weights, by `USER/NAME`. Leaders read them directly from the file.
    pub scalers: BTreeMap<String, Vec<f32>>,
}

/// The reason why this binary cannot load an artifact.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ArtifactError {
    Unreadable {
        reason: String,
    },
    SchemaMismatch {
        version: String,
        schema: u32,
    },
    HashMismatch {
        version: String,
        found: String,
        expected: String,
    },
}

impl ArtifactError {
    pub fn problem(&self) -> String {
        match self {
            Self::Unreadable { reason } => format!("not a learned policy artifact: {reason}"),
            Self::SchemaMismatch { version, schema } => format!(
                "the artifact `{version}` was trained on features of schema {schema}, and this binary has schema {SCHEMA}"
            ),
            Self::HashMismatch {
                version,
                found,
                expected,
            } => format!(
                "the artifact `{version}` is damaged: its weights have the hash {found} instead of {expected}"
            ),
        }
    }

    pub fn hint(&self) -> Option<&'static str> {
        match self {
            Self::Unreadable { .. } => Some("berth-train writes them"),
            Self::SchemaMismatch { .. } => Some("train it again"),
            Self::HashMismatch { .. } => None,
        }
    }
}

impl std::fmt::Display for ArtifactError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.hint() {
            Some(hint) => write!(f, "{}; hint: {hint}", self.problem()),
            None => f.write_str(&self.problem()),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct StoredCard {
    #[serde(flatten)]
    card: ModelCard,
    sha256: String,
}

impl ModelArtifact {
    /// Returns all-zero networks, which leave every decision to the rules.
    pub fn untrained() -> Self {
        Self {
            card: ModelCard {
                version: "untrained".into(),
                schema: SCHEMA,
                ..ModelCard::default()
            },
            sizing: ScoringNetwork::zeros(SIZING_FEATURES),
            agent: None,
            retired: BTreeMap::new(),
            scalers: BTreeMap::new(),
        }
    }

    /// Tells the user which of the networks have no effect. Returns `None` if all are used.
    pub fn retirement_notice(&self) -> Option<String> {
        let names = Vec::from_iter(self.retired.keys().copied());
        let subject = match names[..] {
            [] => return None,
            [name] => format!("{name} network is"),
            _ => format!("{} networks are", names.join(" and ")),
        };
        let placer = if self.agent.is_some() {
            "its agent"
        } else {
            "the rule"
        };
        Some(format!(
            "the artifact's {subject} no longer used, and {placer} places jobs"
        ))
    }

    /// Returns each tensor's name, shape and values, in the order in which they are hashed.
    fn tensors(&self) -> Vec<(String, Vec<usize>, &[f32])> {
        let mut networks = vec![(SIZING_PREFIX.to_owned(), &self.sizing)];
        networks.extend(
            self.retired
                .iter()
                .map(|(name, network)| (format!("{name}."), network)),
        );
        let mut tensors = Vec::new();
        for (prefix, network) in networks {
            for (name, shape, values) in network.tensors() {
                tensors.push((format!("{prefix}{name}"), shape, values));
            }
        }
        if let Some(agent) = &self.agent {
            for (name, shape, range) in AGENT_TENSORS {
                tensors.push((
                    format!("{AGENT_PREFIX}{name}"),
                    shape.to_vec(),
                    &agent.parameters[range],
                ));
            }
        }
        for (service, weights) in &self.scalers {
            let name = format!("{SCALER_PREFIX}{service}");
            tensors.push((name, vec![weights.len()], weights.as_slice()));
        }
        tensors
    }

    /// Returns the SHA-256 of the weights, in hexadecimal.
    pub fn weights_hash(&self) -> String {
        let mut hasher = Sha256::new();
        for (name, _, values) in self.tensors() {
            hasher.update(name);
            hasher.update(encode_f32s(values));
        }
        hasher
            .finalize()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    /// Equal artifacts yield identical bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let stored = StoredCard {
            card: self.card.clone(),
            sha256: self.weights_hash(),
        };
        let card = serde_json::to_string(&stored).expect("a model card serialises to JSON");
        let tensors = self.tensors().into_iter();
        let data =
            Vec::from_iter(tensors.map(|(name, shape, values)| (name, shape, encode_f32s(values))));
        let views = data.iter().map(|(name, shape, bytes)| {
            let view = TensorView::new(Dtype::F32, shape.clone(), bytes);
            (name, view.expect("each shape matches its weights"))
        });
        // One entry only: the format keeps no order among several.
        let metadata = [(CARD_KEY.to_owned(), card)].into_iter().collect();
        serialize(views, Some(metadata)).expect("the header is within the size limit")
    }

    /// Parses an artifact file.
    ///
    /// # Errors
    /// If the file is malformed or damaged, or was trained on another feature schema.
    pub fn from_bytes(file: &[u8]) -> Result<Self, ArtifactError> {
        let unreadable = |reason: String| ArtifactError::Unreadable { reason };
        if file.len() > MAX_FILE_BYTES {
            return Err(unreadable(format!("more than {MAX_FILE_BYTES} bytes")));
        }
        let (_, header) =
            SafeTensors::read_metadata(file).map_err(|e| unreadable(e.to_string()))?;
        let tensors = SafeTensors::deserialize(file).map_err(|e| unreadable(e.to_string()))?;

        let card = header
            .metadata()
            .as_ref()
            .and_then(|entries| entries.get(CARD_KEY));
        let card = card.ok_or_else(|| unreadable("its metadata has no model card".into()))?;
        let StoredCard { card, sha256 } = serde_json::from_str(card)
            .map_err(|e| unreadable(format!("invalid model card: {e}")))?;
        if card.schema != SCHEMA {
            let ModelCard {
                version, schema, ..
            } = card;
            return Err(ArtifactError::SchemaMismatch { version, schema });
        }
        if let Some(stats) = &card.feature_stats
            && !stats.is_valid()
        {
            return Err(unreadable(format!(
                "its model card does not have {SIZING_FEATURES} means and deviations"
            )));
        }

        let mut artifact = Self {
            card,
            ..Self::untrained()
        };
        load_network(&mut artifact.sizing, SIZING_PREFIX, &tensors).map_err(unreadable)?;
        let has_network =
            |prefix: &str| tensors.names().iter().any(|name| name.starts_with(prefix));
        for (name, features) in RETIRED_NETWORKS {
            let prefix = format!("{name}.");
            let mut network = ScoringNetwork::zeros(features);
            if has_network(&prefix) {
                load_network(&mut network, &prefix, &tensors).map_err(unreadable)?;
            }
            // An all-zero network was never part of the hash.
            if !network.is_zero() {
                artifact.retired.insert(name, network);
            }
        }
        if has_network(AGENT_PREFIX) {
            artifact.agent = Some(load_agent(&tensors).map_err(unreadable)?);
        }
        for (name, tensor) in tensors.iter() {
            if let Some(service) = name.strip_prefix(SCALER_PREFIX) {
                let weights = decode_f32s(tensor.data()).collect();
                artifact.scalers.insert(service.to_owned(), weights);
            }
        }

        let found = artifact.weights_hash();
        if found != sha256 {
            return Err(ArtifactError::HashMismatch {
                version: artifact.card.version,
                found,
                expected: sha256,
            });
        }
        Ok(artifact)
    }
}

fn load_network(
    network: &mut ScoringNetwork,
    prefix: &str,
    tensors: &SafeTensors<'_>,
) -> Result<(), String> {
    let shapes = network.tensors().map(|(_, shape, _)| shape);
    for ((name, weights), shape) in network.tensors_mut().into_iter().zip(shapes) {
        load_tensor(weights, &format!("{prefix}{name}"), &shape, tensors)?;
    }
    Ok(())
}

fn load_agent(tensors: &SafeTensors<'_>) -> Result<AgentNetwork, String> {
    let mut agent = AgentNetwork::zeros();
    for (name, shape, range) in AGENT_TENSORS {
        load_tensor(
            &mut agent.parameters[range],
            &format!("{AGENT_PREFIX}{name}"),
            shape,
            tensors,
        )?;
    }
    Ok(agent)
}

fn load_tensor(
    weights: &mut [f32],
    name: &str,
    shape: &[usize],
    tensors: &SafeTensors<'_>,
) -> Result<(), String> {
    let tensor = tensors.tensor(name).map_err(|e| e.to_string())?;
    if tensor.dtype() != Dtype::F32 || tensor.shape() != shape {
        return Err(format!("{name} is not {shape:?} of f32"));
    }
    for (weight, value) in weights.iter_mut().zip(decode_f32s(tensor.data())) {
        *weight = value;
    }
    Ok(())
}

fn encode_f32s(values: &[f32]) -> Vec<u8> {
    values.iter().copied().flat_map(f32::to_le_bytes).collect()
}

fn decode_f32s(bytes: &[u8]) -> impl Iterator<Item = f32> {
    let (words, _) = bytes.as_chunks::<4>();
    words.iter().copied().map(f32::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_artifact() -> ModelArtifact {
        let mut artifact = ModelArtifact::untrained();
        for (_, weights) in artifact.sizing.tensors_mut() {
            for (weight, index) in weights.iter_mut().zip(0u16..) {
                *weight = f32::from(index) / 7.0 - 3.0;
            }
        }
        let mut order = ScoringNetwork::zeros(10);
        order.linear[3] = 0.5;
        artifact.retired.insert("order", order);
        artifact.agent.insert(AgentNetwork::zeros()).parameters[1] = -0.5;
        artifact.scalers.insert("ada/chat".into(), vec![0.25; 3]);
        artifact.card.recipe = "berth-train \"train\"".into();
        artifact
    }

    #[test]
    fn artifact_round_trips_exactly() {
        let file = sample_artifact().to_bytes();
        assert_eq!(ModelArtifact::from_bytes(&file), Ok(sample_artifact()));
        assert_eq!(file, sample_artifact().to_bytes());
    }

    #[test]
    fn notice_names_only_the_retired_networks() {
        assert_eq!(ModelArtifact::untrained().retirement_notice(), None);
        assert_eq!(
            sample_artifact().retirement_notice().unwrap(),
            "the artifact's order network is no longer used, and its agent places jobs"
        );
    }

    #[test]
    fn changed_weight_is_rejected() {
        let mut file = sample_artifact().to_bytes();
        *file.last_mut().unwrap() ^= 1;
        assert!(matches!(
            ModelArtifact::from_bytes(&file),
            Err(ArtifactError::HashMismatch { .. })
        ));
    }

    #[test]
    fn wrong_schema_is_rejected() {
        let mut older = sample_artifact();
        older.card.schema = 0;
        let error = ModelArtifact::from_bytes(&older.to_bytes()).unwrap_err();
        assert!(error.to_string().contains("schema 0"), "{error}");
    }

    #[test]
    fn truncated_or_corrupted_file_does_not_panic() {
        let file = sample_artifact().to_bytes();
        for length in (0..file.len()).step_by(97) {
            assert!(ModelArtifact::from_bytes(&file[..length]).is_err());
        }
        // The start of the file is its header, which is the part that is parsed.
        for index in 0..600.min(file.len()) {
            let mut corrupted = file.clone();
            corrupted[index] ^= 0x15;
            let _ = ModelArtifact::from_bytes(&corrupted);
        }
    }
}
