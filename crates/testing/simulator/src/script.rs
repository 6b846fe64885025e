//! A world as YAML: its configuration and its faults. The world of a seed changes whenever the simulator does; a script
//! keeps its meaning, except for random events between the faults.

use serde::{Deserialize, Serialize};

use crate::config::WorldConfig;
use crate::fault::ScheduledFault;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Script {
    /// Seed for random events between the faults.
    pub seed: u64,
    pub config: WorldConfig,
    /// In order of their time.
    pub faults: Vec<ScheduledFault>,
}

impl Script {
    /// # Errors
    /// The missing or invalid field and its position.
    pub fn parse(text: &str) -> Result<Script, String> {
        serde_yaml::from_str(text).map_err(|error| error.to_string())
    }

    pub fn to_yaml(&self) -> String {
        // Numbers, strings and lists can always be serialized.
        serde_yaml::to_string(self).unwrap_or_default()
    }
}
