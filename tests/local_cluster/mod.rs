//! A local cluster that runs this package's binary. The wrapper lets each test file add its own methods.

use std::ops::{Deref, DerefMut};

pub struct LocalCluster(test_support::LocalCluster);

impl LocalCluster {
    pub fn new() -> LocalCluster {
        LocalCluster(test_support::LocalCluster::new(env!("CARGO_BIN_EXE_quorate")))
    }
}

impl Deref for LocalCluster {
    type Target = test_support::LocalCluster;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for LocalCluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
