//! The keys of a cluster file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use berth_config::{Document, Section, suggest};
use berth_types::queue::MAX_WEIGHT;
use berth_types::{MILLI, NodeSpec, QueueRules, SiteConfig};
use berth_world::workload_sim::{Cluster, Faults, GpuModel, NodeFaults, PoolRules};

use super::listing::Listing;
use super::pool::{DENIED_RETRY_MS, Pool, gpus};
use super::wiring::Wiring;
use crate::input::{InputError, Place, Source};

/// Longest cluster file.
const MAX_BYTES: u64 = 1 << 20;
/// Longest site file.
const MAX_SITE_BYTES: u64 = 16 << 20;
/// Most GPUs in the rules of a queue.
const MAX_QUEUE_GPUS: f64 = 4e6;

/// A cluster with all that its file says.
#[derive(Clone, Debug)]
pub struct ClusterFile {
    /// The nodes that are there from the beginning, and the GPU models.
    pub cluster: Cluster,
    /// The pools, in the file's order.
    pub pools: Vec<Pool>,
    /// How nodes are wired.
    pub wiring: Wiring,
}

/// A GPU model.
#[derive(Clone, Copy)]
pub(super) struct Model {
    pub(super) mem_bytes: u64,
    pub(super) speed: f64,
}

impl ClusterFile {
    /// Reads a file.
    ///
    /// # Errors
    /// With file, line and key, for anything that is not as documented; unknown keys come with the nearest known one.
    pub fn read(source: Source) -> Result<Self, InputError> {
        let file = Arc::clone(source.name());
        let stem = source.stem();
        let path = source.path().to_owned();
        let text = source.text(MAX_BYTES)?;
        let document = Document::parse(&text).map_err(|error| {
            let before = error.span().map_or("", |span| &text[..span.start]);
            let line = 1 + before.matches('\n').count() as u64;
            let hint = "the file is TOML: see docs/reference/workloads.md";
            Place::line(&file, line).error(error.message(), hint)
        })?;
        let keys = document.read(|top| Keys::read(top, &file));
        let keys = keys.map_err(|faults| InputError::of_keys(&file, faults))?;
        let mut built = Self {
            cluster: Cluster {
                name: keys.name.unwrap_or(stem),
                nodes: Vec::new(),
                later: Vec::new(),
                pools: Vec::new(),
                gpu_models: (keys.models.iter())
                    .map(|(name, model)| (name.clone(), GpuModel { speed: model.speed }))
                    .collect(),
                queues: keys.queues,
                site: keys
                    .site
                    .map(|site| read_site(&path.with_file_name(site)))
                    .transpose()?,
                oversubscription: keys.wiring.oversubscription.clone(),
            },
            pools: Vec::new(),
            wiring: keys.wiring,
        };
        for (pool, count) in keys.pools {
            built.add_pool(pool, count);
        }
        for listing in keys.listings {
            built.add_listing(&listing, &keys.models)?;
        }
        built.add_later();
        let Cluster { nodes, later, .. } = &mut built.cluster;
        for (index, node) in (0..).zip(nodes.iter_mut().chain(later)) {
            built.wiring.place(index, node);
        }
        built.check(&Place::file(&file))?;
        Ok(built)
    }

    /// What goes wrong with its nodes: those of pools that fail, with their repair and boot.
    pub fn faults(&self) -> Faults {
        let mut faults = Faults::default();
        for node in self.cluster.all_nodes() {
            let pool = self.cluster.pool_of(node).map(|index| &self.pools[index]);
            let failing = pool.map(Pool::faults).filter(NodeFaults::has_any);
            faults
                .by_node
                .extend(failing.map(|faults| (node.name.clone(), faults)));
        }
        faults
    }

    /// Nodes that pools can grow by, and the rules by which they come and go.
    fn add_later(&mut self) {
        for pool in &self.pools {
            let there = pool.nodes.len() as u64;
            for number in there..pool.max_nodes {
                let node = named(&pool.node, format!("{}-{number:04}", pool.name));
                self.cluster.later.push(node);
            }
            let count = |nodes: u64| u32::try_from(nodes).unwrap_or(u32::MAX);
            self.cluster.pools.push(PoolRules {
                name: pool.name.clone(),
                min_nodes: count(pool.min_nodes),
                quota_nodes: pool.quota_nodes.map(count),
                boot_ms: pool.boot_delay_ms,
                denied_per_mille: pool.denied_per_mille(),
                retry_ms: DENIED_RETRY_MS,
                price_per_hour: pool.price_per_hour,
            });
        }
    }

    fn add_pool(&mut self, mut pool: Pool, count: u64) {
        let first = self.cluster.nodes.len();
        for number in 0..count {
            let node = named(&pool.node, format!("{}-{number:04}", pool.name));
            self.cluster.nodes.push(node);
        }
        pool.nodes = first..self.cluster.nodes.len();
        self.pools.push(pool);
    }

    /// Nodes that a file of a trace lists join the pool that they are like.
    fn add_listing(
        &mut self,
        listing: &Listing,
        models: &BTreeMap<String, Model>,
    ) -> Result<(), InputError> {
        let place = listing.place.clone();
        let known: Vec<&str> = self.pools.iter().map(|pool| pool.name.as_str()).collect();
        let Some(index) = known.iter().position(|name| *name == listing.pool) else {
            let what = format!("no pool is called `{}`", listing.pool);
            let hint = match nearest(&listing.pool, known) {
                Some(near) => format!("did you mean `{near}`?"),
                None => "add [[pools]] with what all these nodes have in common".into(),
            };
            return Err(place.error(what, hint));
        };
        if !self.pools[index].nodes.is_empty() || index + 1 != self.pools.len() {
            let hint = "a listing fills the last pool, which has `nodes = 0`";
            return Err(place.error("the pool has nodes of its own", hint));
        }
        let first = self.cluster.nodes.len();
        let template = self.pools[index].node.clone();
        for listed in listing.nodes(&template)? {
            let mut node = named(&template, listed.name);
            if let Some(model) = listed.gpu_model {
                let mem_bytes = models.get(&model).map_or(0, |model| model.mem_bytes);
                node.gpus = gpus(&model, mem_bytes, listed.gpus, listed.gpus);
            }
            if listed.millicpu > 0 {
                node.millicpu = listed.millicpu;
            }
            if listed.mem_bytes > 0 {
                node.mem_bytes = listed.mem_bytes;
            }
            node.rack = listed.rack;
            node.labels.extend(listed.labels);
            for (number, gpu) in node.gpus.iter_mut().enumerate() {
                gpu.uuid = format!("{}/{number}", node.name);
            }
            self.cluster.nodes.push(node);
        }
        self.pools[index].nodes = first..self.cluster.nodes.len();
        let listed = self.pools[index].nodes.len() as u64;
        let pool = &mut self.pools[index];
        (pool.min_nodes, pool.max_nodes) = (listed, listed);
        Ok(())
    }

    fn check(&self, place: &Place) -> Result<(), InputError> {
        if self.cluster.all_nodes().next().is_none() {
            let hint = "add [[pools]] with nodes and gpus_per_node";
            return Err(place.clone().key("pools").error("missing", hint));
        }
        let mut names = BTreeSet::new();
        for node in self.cluster.all_nodes() {
            if !names.insert(node.name.as_str()) {
                let what = format!("node `{}` is defined twice", node.name);
                return Err(place.clone().error(what, "node names must be unique"));
            }
            if let Some(fault) = node.faults().first() {
                let what = format!("node `{}`: {}: {}", node.name, fault.field, fault.what);
                return Err(place.clone().error(what, fault.hint.clone()));
            }
        }
        Ok(())
    }
}

/// What the keys say, before files of traces are looked at.
struct Keys {
    name: Option<String>,
    models: BTreeMap<String, Model>,
    wiring: Wiring,
    queues: BTreeMap<String, QueueRules>,
    site: Option<String>,
    /// With the number of nodes that are there from the beginning.
    pools: Vec<(Pool, u64)>,
    listings: Vec<Listing>,
}

impl Keys {
    /// `None` only together with a fault.
    fn read(top: &mut Section<'_>, file: &Arc<str>) -> Option<Self> {
        top.text("description");
        let models = read_models(top);
        Some(Self {
            name: top.text("name"),
            wiring: Wiring::read(top.table("wiring")),
            queues: read_queues(top),
            site: top.text("site"),
            pools: read_pools(top, &models),
            listings: (top.tables("listings").iter_mut())
                .filter_map(|section| Listing::read(section, file))
                .collect(),
            models,
        })
    }
}

fn read_site(path: &Path) -> Result<SiteConfig, InputError> {
    let source = Source::open(path)?;
    let place = Place::file(source.name());
    berth_job::site::parse(&source.text(MAX_SITE_BYTES)?)
        .map_err(|error| place.error(error.to_string(), "see docs/reference/site-file.md"))
}

fn read_models(top: &mut Section<'_>) -> BTreeMap<String, Model> {
    let read = |(name, mut section): (String, Section<'_>)| {
        section.text("description");
        let model = Model {
            mem_bytes: section.bytes("memory").unwrap_or(0),
            speed: section.number("speed", 0.001..=1_000.0).unwrap_or(1.0),
        };
        (name, model)
    };
    top.named_tables("gpu_models")
        .into_iter()
        .map(read)
        .collect()
}

fn read_pools(top: &mut Section<'_>, models: &BTreeMap<String, Model>) -> Vec<(Pool, u64)> {
    let mut pools: Vec<(Pool, u64)> = Vec::new();
    for mut section in top.tables("pools") {
        let Some((pool, count)) = Pool::read(&mut section, models) else {
            continue;
        };
        if pools.iter().any(|(other, _)| other.name == pool.name) {
            let what = format!("pool `{}` is defined twice", pool.name);
            section.fault("name", what, "pool names must be unique");
        }
        pools.push((pool, count));
    }
    pools
}

fn read_queues(top: &mut Section<'_>) -> BTreeMap<String, QueueRules> {
    let mut queues = BTreeMap::new();
    for mut section in top.tables("queues") {
        let name = section.required("name", "give the queue a name", Section::text);
        let usual = QueueRules::default();
        let mut milligpu = |key| {
            let gpus = section.number(key, 0.0..=MAX_QUEUE_GPUS);
            gpus.map(|gpus| (gpus * f64::from(MILLI)).round() as u64)
        };
        let rules = QueueRules {
            quota_milligpu: milligpu("quota").unwrap_or(usual.quota_milligpu),
            limit_milligpu: milligpu("limit").unwrap_or(usual.limit_milligpu),
            weight: (section.count("weight", 1..=MAX_WEIGHT.into()))
                .map_or(usual.weight, |weight| weight as u32),
        };
        let Some(name) = name else { continue };
        for fault in rules.faults(&name) {
            section.fault(&fault.field, fault.what, fault.hint);
        }
        if queues.contains_key(&name) {
            let what = format!("queue `{name}` is defined twice");
            section.fault("name", what, "queue names must be unique");
        }
        queues.insert(name, rules);
    }
    queues
}

fn named(template: &NodeSpec, name: String) -> NodeSpec {
    let mut node = template.clone();
    for (number, gpu) in node.gpus.iter_mut().enumerate() {
        gpu.uuid = format!("{name}/{number}");
    }
    node.address.clone_from(&name);
    node.name = name;
    node
}
