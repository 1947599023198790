//! Names of GPU models: the driver's, Slurm's and the short ones that nodes offer.

/// Words of the driver's names that are no part of a model.
const BRANDS: [&str; 6] = ["nvidia", "tesla", "geforce", "quadro", "graphics", "device"];
/// How words begin that end the model: its socket or kind of memory.
const SOCKETS: [&str; 5] = ["sxm", "pcie", "hbm", "nvl", "oam"];

fn words(name: &str) -> impl Iterator<Item = &str> {
    name.split([' ', '-', '_']).filter(|word| !word.is_empty())
}

/// The short name, from the driver's name of a model: `NVIDIA A100-SXM4-80GB` is an `a100`. Memory, socket and brand are left
/// out, since memory is asked for by itself.
pub fn short(name: &str) -> String {
    let lower = name.to_ascii_lowercase();
    let ends = |word: &&str| {
        let memory = word
            .strip_suffix("gb")
            .is_some_and(|n| n.parse::<u32>().is_ok());
        memory || SOCKETS.iter().any(|s| word.starts_with(s)) || *word == "generation"
    };
    let model: String = words(&lower)
        .filter(|word| !BRANDS.contains(word))
        .take_while(|word| !ends(word))
        .collect();
    match model.as_str() {
        "" => lower.split_whitespace().collect(),
        _ => model,
    }
}

/// Joins a model and a MIG profile.
const MIG: &str = "-mig-";

/// The model of a MIG instance: `h100-mig-1g.10gb`.
pub fn of_instance(parent: &str, profile: &str) -> String {
    format!("{}{MIG}{profile}", short(parent))
}

/// The GPU and the profile of a MIG instance's model.
pub fn as_instance(model: &str) -> Option<(&str, &str)> {
    // Planning asks this of every GPU, and most names are too short for a search.
    (model.len() > 10).then(|| model.split_once(MIG)).flatten()
}

/// True if a name means this model of a MIG instance: `1g.10gb`, Kubernetes' `mig-1g.10gb`, or Slurm's `nvidia_h100_80gb_hbm3_1g.10gb`.
pub fn names_instance(name: &str, model: &str) -> bool {
    let name = name.to_ascii_lowercase();
    as_instance(model).is_some_and(|(gpu, profile)| {
        let separators = [' ', '-', '_'];
        let before = name.strip_suffix(profile);
        let before = before.filter(|rest| rest.is_empty() || rest.ends_with(separators));
        let named = before.map(|rest| rest.trim_end_matches(separators).trim_end_matches("mig"));
        named.is_some_and(|named| named.is_empty() || is_same(named, gpu))
    })
}

/// True if both are names of one model: `nvidia_a100-sxm4-40gb` and `a100`, `RTX A6000` and `a6000`.
pub fn is_same(a: &str, b: &str) -> bool {
    let core = |name: &str| {
        let known: Vec<&str> = words(name)
            .filter(|word| gigabytes(word).is_none())
            .collect();
        let short = short(&known.join(" "));
        let series = ["rtx", "gtx"].iter().find_map(|s| short.strip_prefix(s));
        series.unwrap_or(&short).to_owned()
    };
    a.eq_ignore_ascii_case(b) || core(a) == core(b)
}

/// True for a name with its brand, as drivers tell it.
pub fn is_long(name: &str) -> bool {
    let lower = name.to_ascii_lowercase();
    words(&lower).any(|word| BRANDS.contains(&word))
}

/// The memory that a name tells: `A100-SXM4-80GB` has 80 GB.
pub fn memory_bytes(name: &str) -> Option<u64> {
    // What these names tell is the memory of the CPU beside the GPU.
    let is_superchip = short(name).starts_with("gh");
    let told = words(name).find_map(gigabytes).filter(|_| !is_superchip)?;
    Some(u64::from(told) * 1_000_000_000)
}

/// `80GB`, or `80g` as some sites call it.
fn gigabytes(word: &str) -> Option<u32> {
    let word = word.to_ascii_lowercase();
    let number = word.strip_suffix("gb").or_else(|| word.strip_suffix('g'))?;
    number.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_are_what_jobs_ask_for() {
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
            assert_eq!(short(name), model, "{name}");
        }
    }

    #[test]
    fn a_model_has_many_names() {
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
    fn a_mig_instance_is_named_by_its_profile() {
        let model = of_instance("NVIDIA H100 80GB HBM3", "1g.10gb");
        assert_eq!(model, "h100-mig-1g.10gb");
        let slurm = "nvidia_h100_80gb_hbm3_1g.10gb";
        for name in ["1g.10gb", "MIG-1g.10gb", "h100_1g.10gb", slurm, &model] {
            assert!(names_instance(name, &model), "{name}");
        }
        for name in ["h100", "2g.20gb", "a100_1g.10gb", "11g.10gb", "1c.1g.10gb"] {
            assert!(!names_instance(name, &model), "{name}");
        }
        assert!(!is_same("h100", &model));
    }

    #[test]
    fn names_tell_memory() {
        assert_eq!(memory_bytes("nvidia_a100-sxm4-40gb"), Some(40_000_000_000));
        assert_eq!(memory_bytes("a100_80g"), Some(80_000_000_000));
        assert_eq!(memory_bytes("NVIDIA H200"), None);
        assert_eq!(memory_bytes("NVIDIA GH200 480GB"), None);
    }
}
