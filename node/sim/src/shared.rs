//! A part of a state that the state's successors share until they change it.
//!
//! Invariants: a step copies and hashes only the parts that it has borrowed mutably.

use crate::hash::Hash128;
use std::cell::OnceCell;
use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut};
use std::rc::Rc;

/// A value that is copied on write, and remembers its hash.
#[derive(Clone, Debug, Default)]
pub struct Shared<T>(Rc<(T, OnceCell<u128>)>);

impl<T> From<T> for Shared<T> {
    fn from(value: T) -> Self {
        Self(Rc::new((value, OnceCell::new())))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.0
    }
}

impl<T: Clone> DerefMut for Shared<T> {
    fn deref_mut(&mut self) -> &mut T {
        let (value, hash) = Rc::make_mut(&mut self.0);
        hash.take();
        value
    }
}

impl<T: Hash> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u128(*self.0.1.get_or_init(|| Hash128::of(&**self)));
    }
}
