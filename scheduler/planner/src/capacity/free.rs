//! Free amounts, and the indexes over them that keep searches short.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::Counts;
use berth_types::custom_resources::NO_COUNTS;
use berth_types::{GpuShare, MILLI};

use crate::capacity::node::Seat;
use berth_state::Node;

/// One GPU, in the signed thousandths of the scratch amounts.
pub(crate) const WHOLE: i32 = MILLI as i32;

/// Free amounts of all nodes, by seat. Negative where reservations and what they wait for overlap.
#[derive(Clone, Debug, Default)]
pub(crate) struct Amounts {
    /// Thousandths by GPU; a seat's begin at [`Seat::first_gpu`].
    pub(crate) gpus: Vec<i32>,
    /// Thousandths of CPUs.
    pub(crate) cpu: Vec<i64>,
    /// Bytes.
    pub(crate) mem: Vec<i64>,
    /// Counted resources that are taken, not those that are free: most seats then need no entry.
    counted: BTreeMap<u32, Counts>,
}

/// How nodes are looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Look {
    /// As they are.
    Now,
    /// As if nothing ran there, not even other schedulers' pods.
    Emptied,
    /// As if nothing ran there and every GPU were in service.
    Mended,
}

/// What a task takes from, or gives back to, a seat.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Claim<'p> {
    pub(crate) seat: u32,
    pub(crate) gpus: &'p [GpuShare],
    pub(crate) cpu: i64,
    pub(crate) mem: i64,
    pub(crate) counted: &'p Counts,
}

impl Amounts {
    /// The counted resources that are taken on a seat.
    pub(crate) fn counted(&self, seat: u32) -> &Counts {
        self.counted.get(&seat).unwrap_or(&NO_COUNTS)
    }

    /// How many times a request for counted resources fits on a seat.
    pub(crate) fn times(&self, index: u32, seat: &Seat, wanted: &Counts) -> u32 {
        if wanted.is_empty() {
            return u32::MAX;
        }
        let times = wanted.times_in(&seat.node.spec.counted, self.counted(index));
        u32::try_from(times).unwrap_or(u32::MAX)
    }

    fn set_counted(&mut self, seat: u32, taken: &Counts) {
        match taken.is_empty() {
            true => self.counted.remove(&seat),
            false => self.counted.insert(seat, taken.clone()),
        };
    }

    /// Gives a claim's counted resources back, or takes them if `sign` is negative.
    fn change_counted(&mut self, claim: Claim<'_>, sign: i32) {
        if !claim.counted.is_empty() {
            let taken = self.counted.entry(claim.seat).or_default();
            match sign < 0 {
                true => taken.add(claim.counted, 1),
                false => taken.remove(claim.counted),
            }
        }
    }

    /// Adds what a node has free, or would have.
    pub(crate) fn push_node(&mut self, node: &Node, look: Look) {
        self.gpus.extend(free_gpus(node, look));
        let (cpu, mem) = free_host(node, look);
        if look == Look::Now {
            self.set_counted(self.cpu.len() as u32, &node.used_counted);
        }
        self.cpu.push(cpu);
        self.mem.push(mem);
    }

    /// Sets a seat to what it has in `other`.
    pub(crate) fn copy_seat(&mut self, index: u32, seat: &Seat, other: &Self) {
        let at = index as usize;
        self.gpus[seat.gpus()].copy_from_slice(&other.gpus[seat.gpus()]);
        (self.cpu[at], self.mem[at]) = (other.cpu[at], other.mem[at]);
        self.set_counted(index, other.counted(index));
    }

    pub(crate) fn give(&mut self, seats: &[Seat], claim: Claim<'_>) {
        let seat = &seats[claim.seat as usize];
        for share in claim.gpus {
            if share.gpu < seat.gpu_count {
                self.gpus[seat.gpu(share.gpu)] += signed(share.milligpu);
            }
        }
        self.cpu[claim.seat as usize] += claim.cpu;
        self.mem[claim.seat as usize] += claim.mem;
        self.change_counted(claim, 1);
    }

    pub(crate) fn take(&mut self, seats: &[Seat], claim: Claim<'_>) {
        let seat = &seats[claim.seat as usize];
        for share in claim.gpus {
            if share.gpu < seat.gpu_count {
                self.gpus[seat.gpu(share.gpu)] -= signed(share.milligpu);
            }
        }
        self.cpu[claim.seat as usize] -= claim.cpu;
        self.mem[claim.seat as usize] -= claim.mem;
        self.change_counted(claim, -1);
    }
}

impl Amounts {
    /// True if nothing that a claim touches is less than nothing.
    pub(crate) fn is_sound(&self, seats: &[Seat], claim: Claim<'_>) -> bool {
        let seat = &seats[claim.seat as usize];
        let mut gpus = claim.gpus.iter().filter(|share| share.gpu < seat.gpu_count);
        self.cpu[claim.seat as usize] >= 0
            && self.mem[claim.seat as usize] >= 0
            && (claim.counted.as_map().keys())
                .all(|name| self.counted(claim.seat).get(name) <= seat.node.spec.counted.get(name))
            && gpus.all(|share| self.gpus[seat.gpu(share.gpu)] >= 0)
    }
}

fn free_gpus(node: &Node, look: Look) -> impl Iterator<Item = i32> {
    (0..node.spec.gpus.len().min(usize::from(u16::MAX))).map(move |gpu| {
        let known = node.gpus.get(gpu);
        let used = known
            .filter(|_| look == Look::Now)
            .map_or(0, |u| signed(u.milligpu).saturating_add(signed(u.reserved)));
        // As if something held it for ever; what does hold it is given back on top.
        let is_out = known.is_some_and(|gpu| match look {
            Look::Now => gpu.blocked,
            Look::Emptied => gpu.is_out_of_service(),
            Look::Mended => false,
        });
        WHOLE
            .saturating_sub(used)
            .saturating_sub(if is_out { WHOLE } else { 0 })
    })
}

fn free_host(node: &Node, look: Look) -> (i64, i64) {
    if look != Look::Now {
        let (millicpu, mem_bytes) = node.host_capacity();
        return (millicpu.into(), bytes(mem_bytes));
    }
    (
        i64::from(node.spec.millicpu) - i64::from(node.used_millicpu),
        bytes(node.spec.mem_bytes) - bytes(node.used_mem_bytes),
    )
}

/// Free amounts with indexes by class.
#[derive(Clone, Debug, Default)]
pub(crate) struct Room {
    pub(crate) amounts: Amounts,
    /// Wholly free GPUs by seat.
    pub(crate) whole: Vec<u16>,
    /// By class: seats by their wholly free GPUs, fewest first.
    pub(crate) by_whole: Vec<BTreeSet<(u16, u32)>>,
    /// By class: wholly free GPUs.
    pub(crate) whole_in_class: Vec<u32>,
    /// By class: partly used GPUs as (free thousandths, seat, GPU), fullest first.
    pub(crate) partial: Vec<BTreeSet<(i32, u32, u16)>>,
    /// Seats whose amounts were changed since this was last emptied, in order of the changes.
    pub(crate) touched: Vec<u32>,
}

impl Room {
    pub(crate) fn build(amounts: Amounts, seats: &[Seat], classes: usize) -> Self {
        let mut room = Self {
            whole: vec![0; seats.len()],
            whole_in_class: vec![0; classes],
            by_whole: vec![BTreeSet::new(); classes],
            partial: vec![BTreeSet::new(); classes],
            touched: Vec::new(),
            amounts,
        };
        for (index, seat) in (0u32..).zip(seats) {
            let class = seat.class as usize;
            let mut whole = 0;
            for (gpu, &free) in (0u16..).zip(&room.amounts.gpus[seat.gpus()]) {
                if free >= WHOLE {
                    whole += 1;
                } else if free > 0 {
                    room.partial[class].insert((free, index, gpu));
                }
            }
            room.whole[index as usize] = whole;
            room.whole_in_class[class] += u32::from(whole);
            room.by_whole[class].insert((whole, index));
        }
        room
    }

    /// Seats of a class that have so many wholly free GPUs, or at least such a share of one, fewest free GPUs first.
    pub(crate) fn seats_with(
        &self,
        class: u32,
        whole: u16,
        share: i32,
    ) -> impl Iterator<Item = (u16, u32)> + '_ {
        let class = class as usize;
        let mut shared: Vec<(u16, u32)> = Vec::new();
        if whole == 0 && share > 0 {
            let seats = self.partial[class].range((share, 0, 0)..);
            let seats = seats.map(|&(_, seat, _)| (self.whole[seat as usize], seat));
            shared.extend(seats.filter(|(whole, _)| *whole == 0));
            shared.sort_unstable();
            shared.dedup();
        }
        let least = if share > 0 { whole.max(1) } else { whole };
        let rest = self.by_whole[class].range((least, 0)..).copied();
        shared.into_iter().chain(rest)
    }

    /// Sets a seat to what its record has free. Does not count as a change.
    pub(crate) fn reset(&mut self, index: u32, seat: &Seat) {
        let at = index as usize;
        let before = self.whole[at];
        for (gpu, free) in (0u16..).zip(free_gpus(&seat.node, Look::Now)) {
            self.set_gpu(index, seat, gpu, free);
        }
        self.refile(index, seat, before);
        (self.amounts.cpu[at], self.amounts.mem[at]) = free_host(&seat.node, Look::Now);
        self.amounts.set_counted(index, &seat.node.used_counted);
    }

    /// The caller must [`refile`](Self::refile) the seat.
    fn set_gpu(&mut self, index: u32, seat: &Seat, gpu: u16, free: i32) {
        let at = seat.gpu(gpu);
        let before = std::mem::replace(&mut self.amounts.gpus[at], free);
        if before == free {
            return;
        }
        let partial = &mut self.partial[seat.class as usize];
        if (1..WHOLE).contains(&before) {
            partial.remove(&(before, index, gpu));
        }
        if (1..WHOLE).contains(&free) {
            partial.insert((free, index, gpu));
        }
        let whole = &mut self.whole[index as usize];
        *whole = *whole + u16::from(free >= WHOLE) - u16::from(before >= WHOLE);
    }

    /// Moves a seat in the indexes that had it with `before` wholly free GPUs.
    fn refile(&mut self, index: u32, seat: &Seat, before: u16) {
        let (class, whole) = (seat.class as usize, self.whole[index as usize]);
        if whole != before {
            self.by_whole[class].remove(&(before, index));
            self.by_whole[class].insert((whole, index));
            self.whole_in_class[class] += u32::from(whole);
            self.whole_in_class[class] -= u32::from(before);
        }
    }

    /// Adds `sign` times the claim to what is free.
    pub(crate) fn change(&mut self, seats: &[Seat], claim: Claim<'_>, sign: i32) {
        let seat = &seats[claim.seat as usize];
        if self.touched.last() != Some(&claim.seat) {
            self.touched.push(claim.seat);
        }
        let before = self.whole[claim.seat as usize];
        for share in claim.gpus {
            if share.gpu < seat.gpu_count {
                let free = self.amounts.gpus[seat.gpu(share.gpu)];
                let free = free + sign * signed(share.milligpu);
                self.set_gpu(claim.seat, seat, share.gpu, free);
            }
        }
        self.refile(claim.seat, seat, before);
        self.amounts.cpu[claim.seat as usize] += i64::from(sign) * claim.cpu;
        self.amounts.mem[claim.seat as usize] += i64::from(sign) * claim.mem;
        self.amounts.change_counted(claim, sign);
    }

    /// Sets a seat to the smaller of two amounts.
    pub(crate) fn set_least(&mut self, index: u32, seat: &Seat, a: &Amounts, b: &Amounts) {
        let before = self.whole[index as usize];
        for (gpu, at) in (0u16..).zip(seat.gpus()) {
            self.set_gpu(index, seat, gpu, a.gpus[at].min(b.gpus[at]));
        }
        self.refile(index, seat, before);
        let at = index as usize;
        self.amounts.cpu[at] = a.cpu[at].min(b.cpu[at]);
        self.amounts.mem[at] = a.mem[at].min(b.mem[at]);
        self.amounts
            .set_counted(index, &a.counted(index).most(b.counted(index)));
    }
}

pub(crate) fn signed(milli: u32) -> i32 {
    i32::try_from(milli).unwrap_or(i32::MAX)
}

/// Bytes as a signed number; sums of a few stay in range.
pub(crate) fn bytes(bytes: u64) -> i64 {
    i64::try_from(bytes)
        .unwrap_or(i64::MAX / 4)
        .min(i64::MAX / 4)
}
