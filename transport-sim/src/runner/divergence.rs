//! Where two runs of one seed begin to differ.

use std::fmt;

/// The first line in which the logs of two runs differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Divergence<'a> {
    /// Counted from 1.
    number: usize,
    /// `None` after the end of a log.
    lines: [Option<&'a str>; 2],
}

impl<'a> Divergence<'a> {
    /// Returns `None` if the logs have the same lines.
    pub fn between(one: &'a str, other: &'a str) -> Option<Self> {
        let (mut ones, mut others) = (one.lines(), other.lines());
        (1..)
            .map(|number| Self {
                number,
                lines: [ones.next(), others.next()],
            })
            .take_while(|at| at.lines != [None, None])
            .find(|at| at.lines[0] != at.lines[1])
    }
}

impl fmt::Display for Divergence<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [one, other] = self.lines.map(|line| line.unwrap_or("(the end)"));
        let number = self.number;
        write!(f, "diverge at line {number}:\n    {one}\n    {other}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_diverge_where_they_differ_and_where_one_ends() {
        let found = |one, other| Divergence::between(one, other).map(|at| (at.number, at.lines));
        assert_eq!(found("a\nb", "a\nb\n"), None);
        assert_eq!(found("a\nb", "a\nc"), Some((2, [Some("b"), Some("c")])));
        assert_eq!(found("a", "a\nc"), Some((2, [None, Some("c")])));
    }
}
