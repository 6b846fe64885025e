//! A local cluster that runs this package's binary.

/// Defines the type `LocalCluster` in a test module, which can then add its own methods.
macro_rules! define {
    () => {
        struct LocalCluster(test_support::LocalCluster);

        impl LocalCluster {
            fn new() -> LocalCluster {
                LocalCluster(test_support::LocalCluster::new(env!("CARGO_BIN_EXE_quorate")))
            }
        }

        impl std::ops::Deref for LocalCluster {
            type Target = test_support::LocalCluster;

            fn deref(&self) -> &Self::Target {
                &self.0
            }
        }

        impl std::ops::DerefMut for LocalCluster {
            fn deref_mut(&mut self) -> &mut Self::Target {
                &mut self.0
            }
        }
    };
}
pub(crate) use define;
