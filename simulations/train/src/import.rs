//! `berth-train import`: turns a placement network that was trained elsewhere into a weight file for `berth policy load`.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, anyhow, bail, ensure};
use berth_placement::AgentNetwork;
use berth_placement::network::TENSORS;
use berth_policy::learned::shipped;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use safetensors::{Dtype, SafeTensors};

#[derive(Clone, Debug, Args)]
pub struct ImportOptions {
    /// A safetensors file with the float32 tensors hidden.weight, hidden.bias, output.weight and skip.weight.
    #[arg(value_name = "FILE")]
    tensors: PathBuf,
    /// The weight file to write.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// The name and version that `berth policy` shows for these weights.
    #[arg(long, visible_alias = "version", default_value = "imported", value_parser = NonEmptyStringValueParser::new())]
    name: String,
}

/// Writes the imported agent together with the shipped sizing network.
///
/// # Errors
/// If a file cannot be read or written, or the tensors are not those of the agent's network.
pub fn run(options: &ImportOptions) -> anyhow::Result<()> {
    let source = options.tensors.display();
    let out = options.out.display();
    let file = std::fs::read(&options.tensors).with_context(|| format!("cannot read {source}"))?;
    // The card keeps its feature statistics, which belong to the sizing network.
    let mut artifact = shipped();
    artifact.agent = Some(read_agent(&file).with_context(|| format!("cannot import {source}"))?);
    artifact.retired.clear();
    artifact.card.version.clone_from(&options.name);
    artifact.card.recipe = format!("berth-train import {source} --out {out}");
    artifact.card.results.clear();
    std::fs::write(&options.out, artifact.to_bytes())
        .with_context(|| format!("cannot write {out}"))?;
    writeln!(
        std::io::stdout(),
        "wrote `{}` to {out}; load it with `berth policy load {out}`",
        options.name
    )?;
    Ok(())
}

fn read_agent(file: &[u8]) -> anyhow::Result<AgentNetwork> {
    let tensors = SafeTensors::deserialize(file).map_err(|error| {
        anyhow!("not a safetensors file: {error}; hint: write it with safetensors.torch.save_file, not torch.save")
    })?;
    let mut expected = TENSORS.map(|(name, _, _)| name);
    expected.sort_unstable();
    let mut found = tensors.names();
    found.sort_unstable();
    // Dropping a further tensor, such as an output bias, would silently change the policy.
    ensure!(
        found == expected,
        "it has the tensors {found:?}; hint: it must have exactly {expected:?}"
    );
    let mut agent = AgentNetwork::zeros();
    for (name, shape, range) in TENSORS {
        let tensor = tensors.tensor(name).map_err(|error| anyhow!("{error}"))?;
        ensure!(
            tensor.dtype() == Dtype::F32,
            "{name} has the dtype {:?} instead of F32; hint: convert it with .float()",
            tensor.dtype()
        );
        check_shape(name, tensor.shape(), shape)?;
        let (words, _) = tensor.data().as_chunks::<4>();
        for (weight, word) in agent.parameters[range].iter_mut().zip(words) {
            *weight = f32::from_le_bytes(*word);
            ensure!(
                weight.is_finite(),
                "{name} contains {weight}; hint: training may have diverged, so try an earlier checkpoint"
            );
        }
    }
    Ok(agent)
}

fn check_shape(name: &str, found: &[usize], expected: &[usize]) -> anyhow::Result<()> {
    if found == expected {
        return Ok(());
    }
    let hint = if found.iter().rev().eq(expected) {
        "PyTorch's Linear stores the transpose, so save weight.T.contiguous()"
    } else if found.iter().filter(|size| **size != 1).eq(expected) {
        "save weight.flatten()"
    } else {
        "take the sizes from the environment of this version of berth-train"
    };
    bail!("{name} has the shape {found:?} instead of {expected:?}; hint: {hint}")
}

#[cfg(test)]
mod tests {
    use berth_policy::learned::ModelArtifact;
    use safetensors::tensor::TensorView;

    use super::*;

    struct TestTensor {
        name: &'static str,
        dtype: Dtype,
        shape: Vec<usize>,
        bytes: Vec<u8>,
    }

    /// Before `change`, each parameter equals its index.
    fn file(change: fn(&mut Vec<TestTensor>)) -> Vec<u8> {
        let mut tensors = Vec::from(TENSORS.map(|(name, shape, range)| {
            TestTensor {
                name,
                dtype: Dtype::F32,
                shape: shape.to_vec(),
                bytes: range
                    .flat_map(|index| (index as f32).to_le_bytes())
                    .collect(),
            }
        }));
        change(&mut tensors);
        let views = tensors.iter().map(|tensor| {
            let view = TensorView::new(tensor.dtype, tensor.shape.clone(), &tensor.bytes);
            (tensor.name, view.unwrap())
        });
        safetensors::serialize(views, None).unwrap()
    }

    #[test]
    fn imported_weights_load_with_the_shipped_sizing_network() {
        let dir = tempfile::tempdir().unwrap();
        let options = ImportOptions {
            tensors: dir.path().join("plain"),
            out: dir.path().join("weights"),
            name: "ours-1".to_owned(),
        };
        std::fs::write(&options.tensors, file(|_| {})).unwrap();
        run(&options).unwrap();
        let artifact = ModelArtifact::from_bytes(&std::fs::read(&options.out).unwrap()).unwrap();
        assert_eq!(artifact.card.version, "ours-1");
        assert_eq!(artifact.card.results, "");
        assert_eq!(
            artifact.card.feature_stats.is_some(),
            shipped().card.feature_stats.is_some()
        );
        assert_eq!(artifact.sizing, shipped().sizing);
        for (index, weight) in artifact.agent.unwrap().parameters.iter().enumerate() {
            assert_eq!(*weight, index as f32);
        }
    }

    #[test]
    fn wrong_tensors_are_refused_with_a_hint() {
        let cases = [
            (b"PK".to_vec(), "not torch.save"),
            (file(|all| all.truncate(3)), "exactly"),
            (file(|all| all[1].name = "output.bias"), "output.bias"),
            (file(|all| all[0].shape.reverse()), "transpose"),
            (file(|all| all[2].shape.insert(0, 1)), "flatten"),
            (
                file(|all| all[0].shape = vec![all[0].bytes.len() / 4]),
                "take the sizes",
            ),
            (file(|all| all[1].dtype = Dtype::I32), "I32 instead of F32"),
            (file(|all| all[3].bytes.fill(0xff)), "contains NaN"),
            (
                file(|all| all[3].bytes[..4].copy_from_slice(&f32::INFINITY.to_le_bytes())),
                "contains inf",
            ),
        ];
        for (bytes, expected) in cases {
            let error = read_agent(&bytes).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
