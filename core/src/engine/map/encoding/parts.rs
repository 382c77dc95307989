//! The parts of a map: members, owners, weights.

use std::sync::Arc;

use super::MapDecodeError;
use super::symbols::{Reader, put_dictionary, put_number, put_symbols};
use crate::types::ids::{BootId, Instance, NodeId, WorkerId};
use crate::types::limits::{MAX_NAME_BYTES, MAX_SHARDS, MAX_WORKERS};
use crate::types::shard_map::{Assignment, MapMember};

pub(super) fn put_members(out: &mut Vec<u8>, members: &[MapMember]) {
    put_number(out, members.len() as u64);
    for member in members {
        let name = member.instance.node.as_str().as_bytes();
        put_number(out, name.len() as u64);
        out.extend_from_slice(name);
        out.extend_from_slice(&member.instance.boot.0.to_le_bytes());
        put_number(out, u64::from(member.worker.0));
        put_number(out, u64::from(member.capacity));
    }
}

/// Maps a worker id to its position in the member list plus 1; 0 means no owner.
pub(super) fn symbols_of(members: &[MapMember]) -> Vec<u32> {
    let highest = members
        .iter()
        .map(|member| member.worker.0)
        .max()
        .unwrap_or(0);
    let mut symbols = vec![0; usize::from(highest) + 1];
    for (at, member) in members.iter().enumerate() {
        symbols[usize::from(member.worker.0)] = at as u32 + 1;
    }
    symbols
}

pub(super) fn put_owners(out: &mut Vec<u8>, assignment: &Assignment) {
    let symbols = symbols_of(&assignment.members);
    let owners: Vec<u32> = assignment
        .owners
        .iter()
        .map(|w| symbols.get(usize::from(w.0)).copied().unwrap_or(0))
        .collect();
    put_number(out, owners.len() as u64);
    put_symbols(out, &owners, assignment.members.len() as u32);
}

pub(super) fn put_weights(out: &mut Vec<u8>, weights: Option<&[u32]>) {
    out.push(u8::from(weights.is_some()));
    if let Some(weights) = weights {
        put_dictionary(
            out,
            &weights
                .iter()
                .map(|&weight| u64::from(weight))
                .collect::<Vec<_>>(),
        );
    }
}

impl Reader<'_> {
    pub(super) fn members(&mut self) -> Result<Vec<MapMember>, MapDecodeError> {
        let count = self.at_most("number of members", MAX_WORKERS as u64)?;
        let mut members = Vec::new();
        for _ in 0..count {
            let len = self.at_most("length of a name", MAX_NAME_BYTES as u64)?;
            let name = std::str::from_utf8(self.take(len as usize)?)
                .map_err(|e| MapDecodeError::Name(e.to_string()))?;
            let node = NodeId::new(name).map_err(|e| MapDecodeError::Name(e.to_string()))?;
            let boot = self.take(8)?.try_into().expect("eight bytes were taken");
            let instance = Instance {
                node,
                boot: BootId(u64::from_le_bytes(boot)),
            };
            let worker = WorkerId(self.at_most("worker id", MAX_WORKERS as u64)? as u16);
            let capacity = self.at_most("capacity", u64::from(u32::MAX))? as u32;
            members.push(MapMember {
                instance,
                worker,
                capacity,
            });
        }
        Ok(members)
    }

    pub(super) fn owners(
        &mut self,
        members: &[MapMember],
    ) -> Result<Vec<WorkerId>, MapDecodeError> {
        let count = self.at_most("number of shards", u64::from(MAX_SHARDS))? as usize;
        let symbols = self.symbols(count, members.len() as u32)?;
        Ok(symbols
            .into_iter()
            .map(|symbol| worker_of(members, symbol))
            .collect())
    }

    pub(super) fn weights(&mut self, count: usize) -> Result<Option<Arc<[u32]>>, MapDecodeError> {
        match self.byte()? {
            0 => Ok(None),
            1 => {
                let weight = |value: u64| {
                    u32::try_from(value).map_err(|_| MapDecodeError::TooLarge {
                        what: "weight",
                        found: value,
                        max: u64::from(u32::MAX),
                    })
                };
                Ok(Some(
                    self.dictionary(count)?
                        .into_iter()
                        .map(weight)
                        .collect::<Result<_, _>>()?,
                ))
            }
            found => Err(MapDecodeError::UnknownTag {
                what: "weights",
                found,
            }),
        }
    }
}

pub(super) fn worker_of(members: &[MapMember], symbol: u32) -> WorkerId {
    members
        .get((symbol as usize).wrapping_sub(1))
        .map_or(WorkerId(0), |member| member.worker)
}
