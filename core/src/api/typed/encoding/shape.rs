//! The shapes of values, and the cache of those that are safe to send.
//!
//! A shape is a hash of a value's types and names, without its content. Each element, map entry, `Some` and variant is a *part* with a
//! shape of its own, which starts from its position in the whole. So a type with 20 options has 21 shapes rather than a million.

use std::any::TypeId;
use std::hash::{Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::token::{Observer, Token};

const BUCKETS: usize = 2_048;
/// One cache line. With a single slot, two frequent shapes would soon evict each other on every call.
const SLOTS: usize = 8;

#[repr(align(64))]
struct Bucket([AtomicU64; SLOTS]);

/// The safe shapes, in 128 KiB. An empty slot is 0.
static SAFE: [Bucket; BUCKETS] = [const { Bucket([const { AtomicU64::new(0) }; SLOTS]) }; BUCKETS];

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Shape(u64);

impl Shape {
    pub(super) fn of<T: 'static>() -> Self {
        let mut shape = Self::default();
        TypeId::of::<T>().hash(&mut shape);
        shape
    }

    /// The shape after one more token.
    #[inline]
    pub(super) fn then(mut self, token: Token) -> Self {
        // Faster than hashing the text. A name with two addresses only costs a second check.
        let address = |name: &str| name.as_ptr().addr() as u64 ^ ((name.len() as u64) << 48);
        self.write_u64(match token {
            // This runs for each byte of an array, so the token that follows does the thorough mixing.
            Token::Scalar(scalar, ..) => {
                return Self(self.0.wrapping_mul(33).wrapping_add(scalar as u64));
            }
            Token::None | Token::Some => 1,
            Token::Seq(_) => 2,
            Token::Map(_) => 3,
            Token::Tuple => 4,
            Token::Struct => 5,
            Token::End => 6,
            Token::Field(name) => address(name),
            Token::Variant(index, name) => address(name) ^ u64::from(index).reverse_bits(),
        });
        self
    }

    /// Where the content of a `Some` starts. It must differ from where the value after the option starts.
    #[inline]
    pub(super) fn inside_option(mut self) -> Self {
        self.write_u64(7);
        self
    }

    pub(super) fn remember_as_safe(self) {
        if !self.is_safe() {
            let slots = self.slots();
            let empty = slots.iter().find(|slot| slot.load(Relaxed) == 0);
            let evicted = &slots[(self.0 >> 32) as usize % SLOTS];
            empty.unwrap_or(evicted).store(self.key(), Relaxed);
        }
    }

    #[inline]
    fn is_safe(self) -> bool {
        self.slots()
            .iter()
            .any(|slot| slot.load(Relaxed) == self.key())
    }

    #[inline]
    fn slots(self) -> &'static [AtomicU64; SLOTS] {
        &SAFE[self.0 as usize % BUCKETS].0
    }

    /// Is never 0. No information is lost, since the bucket implies the lowest bit.
    #[inline]
    fn key(self) -> u64 {
        self.0 | 1
    }
}

impl Hasher for Shape {
    #[inline]
    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0 ^ word)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(26);
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64((*byte).into()));
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// Looks up each part of a value in the cache.
#[derive(Default)]
pub(super) struct Lookup {
    pub(super) unknown: Vec<Shape>,
}

impl Observer for Lookup {
    #[inline]
    fn token(&mut self, _: Token) {}

    #[inline]
    fn part(&mut self, shape: Shape) {
        if !shape.is_safe() {
            self.unknown.push(shape);
        }
    }
}
