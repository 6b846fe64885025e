//! The script commands for updates.
//!
//! - `operator image NAME` sets the default image; `operator release NAME` is a release that renders another flag
//! - `turn wait|edit|halted`, or `turn NAME` for that image or release
//! - `trial passed|failed|no-room` is the result for the settings that are being tried, or for those of the spec
//! - `window open|closed`: an open one lasts for 20 seconds
//! - `rollout-status` prints what the cluster reports to the others, and the image that its members are started with

use std::fmt::Write as _;
use std::time::Duration;

use super::{START, World};
use crate::fleet::Turn;
use crate::plan;
use crate::prelude::*;
use crate::vocabulary::spec::Window;
use crate::vocabulary::update::{Operator, Pending, Trial};

impl World {
    pub(super) fn update_command(&mut self, words: &[&str], out: &mut String) -> Result<(), String> {
        let operator = self.operator.get_or_insert_with(|| Operator {
            release: "first".into(),
            default_image: String::new(),
            is_image_default: true,
            soak: Duration::from_secs(100),
            turn: Turn::Wait,
            may_move: true,
            needs_trial: false,
            changes_placement: true,
            trial: None,
        });
        let tried = match self.journal.updates.as_ref().map(|updates| &updates.pending) {
            Some(Pending::Admitted { template, .. }) => template.clone(),
            _ => crate::vocabulary::resources::template(&self.spec),
        };
        match *words {
            ["operator", "image", name] => (operator.default_image, self.spec.image) = (name.into(), Some(name.into())),
            ["operator", "release", name] => {
                operator.release = name.into();
                self.spec.extra_args.insert("rendered-by".into(), name.into());
            }
            ["turn", "wait"] => operator.turn = Turn::Wait,
            ["turn", "edit"] => operator.turn = Turn::Edit,
            ["turn", "halted"] => operator.turn = Turn::Halted("staging/db".into()),
            ["turn", origin] => operator.turn = Turn::Change(origin.into()),
            ["trial", "passed"] => operator.trial = Some((tried, Trial::Passed)),
            ["trial", "failed"] => operator.trial = Some((tried, Trial::Failed("does not start".into()))),
            ["trial", "no-room"] => operator.trial = Some((tried, Trial::NoRoom("is not scheduled".into()))),
            ["window", state] => {
                self.spec.update.window = Some(Window {
                    last: Some(self.now).filter(|_| state == "open"),
                    next: Some(START.plus(Duration::from_secs(86_400))),
                    length: Some(Duration::from_secs(20)),
                });
            }
            ["rollout-status"] => {
                let plan = plan(&self.spec.clone(), &self.observe(), self.now);
                let _ = writeln!(
                    out,
                    "reports {:?}, runs {:?}",
                    plan.rollout_status.change, plan.settings.program.image
                );
            }
            _ => return Err(format!("unknown command {words:?}")),
        }
        Ok(())
    }
}
