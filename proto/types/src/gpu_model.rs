//! Names of GPU models: the driver's, Slurm's and the short ones that nodes offer.

/// Brand words in driver names, which are not part of the model.
const BRANDS: [&str; 6] = ["nvidia", "tesla", "geforce", "quadro", "graphics", "device"];
/// Prefixes of words that follow the model: its socket or memory type.
const VARIANT_PREFIXES: [&str; 5] = ["sxm", "pcie", "hbm", "nvl", "oam"];
const WORD_SEPARATORS: [char; 3] = [' ', '-', '_'];
/// Joins a model and a MIG profile.
const MIG_SEPARATOR: &str = "-mig-";
/// The length of `-mig-1g.5gb`: the separator and the shortest profile.
const MIN_MIG_MODEL_LEN: usize = 11;

fn words(name: &str) -> impl Iterator<Item = &str> {
    name.split(WORD_SEPARATORS).filter(|word| !word.is_empty())
}

/// Shortens a driver's model name: `NVIDIA A100-SXM4-80GB` becomes `a100`. Brand, socket and memory are dropped; jobs
/// request memory separately.
pub fn short_name(name: &str) -> String {
    let lower = name.to_ascii_lowercase();
    let ends_model = |word: &&str| {
        let is_memory = word
            .strip_suffix("gb")
            .is_some_and(|n| n.parse::<u32>().is_ok());
        is_memory || VARIANT_PREFIXES.iter().any(|s| word.starts_with(s)) || *word == "generation"
    };
    let model: String = words(&lower)
        .filter(|word| !BRANDS.contains(word))
        .take_while(|word| !ends_model(word))
        .collect();
    match model.as_str() {
        // The name has only brand words, as in `NVIDIA Graphics Device`.
        "" => lower.split_whitespace().collect(),
        _ => model,
    }
}

/// The model of a MIG (Multi-Instance GPU) instance: `h100-mig-1g.10gb`.
pub fn mig_model(parent: &str, profile: &str) -> String {
    format!("{}{MIG_SEPARATOR}{profile}", short_name(parent))
}

/// Splits a MIG instance's model into GPU and profile.
pub fn split_mig_model(model: &str) -> Option<(&str, &str)> {
    // The planner calls this for every GPU, and most names are too short to need the search.
    if model.len() < MIN_MIG_MODEL_LEN {
        return None;
    }
    model.split_once(MIG_SEPARATOR)
}

/// True if `name` refers to this model of a MIG instance: `1g.10gb`, Kubernetes' `mig-1g.10gb`, or Slurm's
/// `nvidia_h100_80gb_hbm3_1g.10gb`.
pub fn matches_mig_model(name: &str, model: &str) -> bool {
    let name = name.to_ascii_lowercase();
    if let Some((gpu, profile)) = split_mig_model(model)
        && let Some(prefix) = name.strip_suffix(profile)
        && (prefix.is_empty() || prefix.ends_with(WORD_SEPARATORS))
    {
        let gpu_name = prefix
            .trim_end_matches(WORD_SEPARATORS)
            .trim_end_matches("mig");
        return gpu_name.is_empty() || is_same(gpu_name, gpu);
    }
    false
}

/// True if both are names of one model: `nvidia_a100-sxm4-40gb` and `a100`, `RTX A6000` and `a6000`.
pub fn is_same(a: &str, b: &str) -> bool {
    let normalise = |name: &str| {
        let parts: Vec<&str> = words(name)
            .filter(|word| gigabytes(word).is_none())
            .collect();
        let short = short_name(&parts.join(" "));
        let without_series = short.strip_prefix("rtx").or(short.strip_prefix("gtx"));
        without_series.unwrap_or(&short).to_owned()
    };
    a.eq_ignore_ascii_case(b) || normalise(a) == normalise(b)
}

/// True if the name includes a brand, as driver names do.
pub fn has_brand(name: &str) -> bool {
    let lower = name.to_ascii_lowercase();
    words(&lower).any(|word| BRANDS.contains(&word))
}

/// The memory size in a name: `A100-SXM4-80GB` has 80 GB.
pub fn memory_bytes(name: &str) -> Option<u64> {
    // The size in a Grace Hopper name is the CPU's memory.
    if short_name(name).starts_with("gh") {
        return None;
    }
    let size_gb = words(name).find_map(gigabytes)?;
    Some(u64::from(size_gb) * 1_000_000_000)
}

/// Parses `80GB`, or `80g` as some sites write it.
fn gigabytes(word: &str) -> Option<u32> {
    let word = word.to_ascii_lowercase();
    let number = word.strip_suffix("gb").or_else(|| word.strip_suffix('g'))?;
    number.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_name_drops_brand_socket_and_memory() {
        for (name, model) in [
            ("NVIDIA H100 80GB HBM3", "h100"),
            ("NVIDIA H200", "h200"),
            ("NVIDIA A100-SXM4-80GB", "a100"),
            ("NVIDIA A100 80GB PCIe", "a100"),
            ("Tesla V100-SXM2-16GB", "v100"),
            ("Tesla T4", "t4"),
            ("NVIDIA GeForce RTX 4090", "rtx4090"),
            ("NVIDIA RTX 6000 Ada Generation", "rtx6000ada"),
            ("NVIDIA L40S", "l40s"),
            ("NVIDIA B200", "b200"),
            ("NVIDIA GH200 480GB", "gh200"),
            ("NVIDIA Graphics Device", "nvidiagraphicsdevice"),
            ("", ""),
        ] {
            assert_eq!(short_name(name), model, "{name}");
        }
    }

    #[test]
    fn aliases_match_their_model() {
        for (name, model) in [
            ("A100", "a100"),
            ("NVIDIA A100-SXM4-40GB", "a100"),
            ("nvidia_a100-sxm4-40gb", "a100"),
            ("nvidia_a100_80gb_pcie", "a100"),
            ("a100_80g", "a100"),
            ("NVIDIA_L40S", "l40s"),
            ("Tesla-V100-SXM2-32GB", "v100"),
            ("nvidia_geforce_gtx_1080_ti", "gtx1080ti"),
            ("1080ti", "gtx1080ti"),
            ("RTX 4090", "rtx4090"),
            ("4090", "rtx4090"),
            ("rtx_a6000", "rtxa6000"),
            ("A6000", "rtxa6000"),
            ("nvidia_rtx_6000_ada_generation", "rtx6000ada"),
        ] {
            assert!(is_same(name, model), "{name}");
        }
    }

    #[test]
    fn similar_names_of_different_models_do_not_match() {
        for (name, other) in [
            ("a100", "h100"),
            ("a10", "a100"),
            ("l40", "l40s"),
            ("rtx6000", "rtx6000ada"),
            ("nvidia_a100_1g.5gb", "a100"),
            ("", "a100"),
        ] {
            assert!(!is_same(name, other), "{name}");
        }
    }

    #[test]
    fn mig_instance_matches_by_profile() {
        let model = mig_model("NVIDIA H100 80GB HBM3", "1g.10gb");
        assert_eq!(model, "h100-mig-1g.10gb");
        let slurm = "nvidia_h100_80gb_hbm3_1g.10gb";
        for name in ["1g.10gb", "MIG-1g.10gb", "h100_1g.10gb", slurm, &model] {
            assert!(matches_mig_model(name, &model), "{name}");
        }
        for name in ["h100", "2g.20gb", "a100_1g.10gb", "11g.10gb", "1c.1g.10gb"] {
            assert!(!matches_mig_model(name, &model), "{name}");
        }
        assert!(!is_same("h100", &model));
    }

    #[test]
    fn memory_is_parsed_from_name() {
        assert_eq!(memory_bytes("nvidia_a100-sxm4-40gb"), Some(40_000_000_000));
        assert_eq!(memory_bytes("a100_80g"), Some(80_000_000_000));
        assert_eq!(memory_bytes("NVIDIA H200"), None);
        assert_eq!(memory_bytes("NVIDIA GH200 480GB"), None);
    }
}
