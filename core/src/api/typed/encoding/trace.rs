//! An encoded value with all of its tokens.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::iter::from_fn;

use serde::Serialize;

use super::encoder::Encoder;
use super::problem::{Problem, Reason};
use super::shape::Shape;
use super::token::{Observer, Token};

#[derive(Default)]
pub(super) struct Trace {
    pub(super) bytes: Vec<u8>,
    pub(super) tokens: Vec<Token>,
}

impl Observer for Trace {
    fn token(&mut self, token: Token) {
        self.tokens.push(token);
    }

    fn part(&mut self, _: Shape) {}
}

impl Trace {
    pub(super) fn record<T: Serialize + 'static>(value: &T) -> Result<Self, Problem> {
        let mut encoder = Encoder {
            bytes: Vec::new(),
            observer: Self::default(),
        };
        let encoded = encoder.encode(value);
        let trace = Self {
            bytes: encoder.bytes,
            ..encoder.observer
        };
        encoded.map_err(|reason| trace.problem(trace.tokens.len(), *reason))?;
        Ok(trace)
    }

    /// Locates a problem that occurred after this many tokens.
    pub(super) fn problem(&self, position: usize, reason: Reason) -> Problem {
        let mut steps = Vec::new();
        for token in &self.tokens[..position] {
            match *token {
                Token::Variant(_, name) => steps.push((".", name)),
                Token::Seq(_) | Token::Map(_) => steps.push(("[]", "")),
                Token::Tuple | Token::Struct => steps.push(("", "")),
                Token::Field(name) => {
                    steps.pop();
                    steps.push((".", name));
                }
                Token::End => drop(steps.pop()),
                Token::Scalar(..) | Token::None | Token::Some => {}
            }
        }
        let path = steps.into_iter().flat_map(<[&str; 2]>::from).collect();
        Problem { path, reason }
    }

    /// Hashes names, types and content. The order within collections does not count: that of a hash table differs with each instance.
    pub(super) fn digest(&self) -> Option<u64> {
        self.digest_next(&mut self.tokens.iter())
    }

    /// Returns `None` at the end of the enclosing value.
    fn digest_next(&self, tokens: &mut std::slice::Iter<'_, Token>) -> Option<u64> {
        let token = *tokens.next()?;
        let mut next = || self.digest_next(tokens);
        let content = match token {
            Token::End => return None,
            Token::Scalar(scalar, start, end) => {
                return Some(hash((scalar, &self.bytes[start..end])));
            }
            Token::None => 0,
            Token::Some | Token::Field(_) => next()?,
            Token::Seq(_) => from_fn(next).fold(0, u64::wrapping_add),
            Token::Map(_) => from_fn(|| Some(hash((next()?, next()?)))).fold(0, u64::wrapping_add),
            Token::Variant(..) | Token::Tuple | Token::Struct => {
                from_fn(next).fold(0, |all, one| hash((all, one)))
            }
        };
        Some(hash((token, content)))
    }
}

pub(super) fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
