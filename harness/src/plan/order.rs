//! Chooses the order in which the rows of a block take their turns in each round.
//!
//! A row's result depends a little on its position, and on what the row before it has left in the caches and on the
//! disk. With a fixed order, that bias would be the same in every round, and no interval could reveal it. The rounds
//! therefore go through a Williams design, in which each row has each position, and follows each other row, equally
//! often (E. J. Williams, "Experimental designs balanced for the estimation of residual effects of treatments", 1949).
//! Each pass through the design is shuffled, so that periodic work on the machine cannot keep hitting the same row.

use std::hash::{BuildHasher, RandomState};

/// A balanced random order. It always gives the same answer for the same round.
#[derive(Debug, Default)]
pub struct Order(RandomState);

impl Order {
    /// Returns `rows` in the order of `round`, which counts from 1. The first round keeps the given order. The design
    /// has as many rounds as there are rows, or twice as many for an odd number of rows.
    pub fn of_round<R: Clone>(&self, rows: &[R], round: u32) -> Vec<R> {
        let count = rows.len();
        if count == 0 {
            return Vec::new();
        }
        let period = if count.is_multiple_of(2) { count } else { 2 * count };
        let pass = (round as usize - 1) / period;
        let mut sequences: Vec<usize> = (0..period).collect();
        sequences[usize::from(pass == 0)..].sort_by_key(|sequence| self.0.hash_one((pass, *sequence)));
        let sequence = sequences[(round as usize - 1) % period];

        // The first sequence is 0, n-1, 1, n-2 …, and the others add a constant to it, modulo n.
        let first: Vec<usize> = (0..count).map(|at| if at % 2 == 0 { at / 2 } else { count - 1 - at / 2 }).collect();
        let row_of = |number| &rows[first.iter().position(|other| *other == number).expect("it is a permutation")];
        let mut order: Vec<R> = first.iter().map(|number| row_of((number + sequence) % count).clone()).collect();
        if sequence >= count {
            order.reverse();
        }
        order
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn each_row_has_each_position_and_follows_each_other_row_equally_often() {
        for count in 0..=7 {
            let order = Order::default();
            let rows: Vec<usize> = (0..count).collect();
            assert_eq!(order.of_round(&rows, 1), rows);
            let mut positions = HashMap::new();
            let mut neighbours = HashMap::new();
            for round in 1..=2 * count as u32 {
                let turns = order.of_round(&rows, round);
                turns.iter().enumerate().for_each(|(at, row)| *positions.entry((at, *row)).or_insert(0) += 1);
                turns.windows(2).for_each(|pair| *neighbours.entry((pair[0], pair[1])).or_insert(0) += 1);
            }
            assert!(positions.values().chain(neighbours.values()).all(|times| *times == 2), "{count} rows");
        }
    }

    #[test]
    fn the_order_differs_between_runs_but_not_within_one() {
        let firsts = |order: &Order| (1..=200).map(|round| order.of_round(&['a', 'b'], round)[0]).collect::<String>();
        let order = Order::default();
        assert_eq!(firsts(&order), firsts(&order));
        assert_ne!(firsts(&order), firsts(&Order::default()));
    }
}
