//! What admission adds to the placement of a cluster's pods, as the member pods show it. GKE, for example, adds the
//! toleration for a node pool that a pod selects.
//!
//! Invariant: a toleration or a selector counts as added only if the settings of its pod are known, and lack it. One that
//! the user has removed from the spec therefore does not count.

use crate::api::parts::PodSpec;
use crate::operator::runtime::kubernetes::manifests::pod_settings::PodFields;
use crate::operator::runtime::kubernetes::names::TEMPLATE;
use crate::planner::ClusterSpec;
use crate::planner::resources::template;
use crate::planner::update::Updates;
use k8s_openapi::api::core::v1::{Pod, Toleration};
use kube::ResourceExt;
use std::collections::BTreeMap;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Additions {
    /// Those of any pod.
    pub tolerations: Vec<Toleration>,
    /// Those that all pods have in common.
    pub node_selector: BTreeMap<String, String>,
}

impl Additions {
    pub fn of<'a>(pods: impl Iterator<Item = &'a Pod>, spec: &ClusterSpec, updates: Option<&Updates>) -> Additions {
        let each = pods.filter_map(|pod| Additions::of_pod(pod, &requested_by(pod, spec, updates)?));
        each.reduce(Additions::merge).unwrap_or_default()
    }

    fn of_pod(pod: &Pod, requested: &PodSpec) -> Option<Additions> {
        let live = pod.spec.as_ref()?;
        let mut tolerations = live.tolerations.clone().unwrap_or_default();
        tolerations.retain(|toleration| !requested.tolerations.iter().any(|own| is_same(own, toleration)));
        let mut node_selector = live.node_selector.clone().unwrap_or_default();
        node_selector.retain(|key, _| !requested.node_selector.contains_key(key));
        Some(Additions {
            tolerations,
            node_selector,
        })
    }

    fn merge(mut self, mut other: Additions) -> Additions {
        other.tolerations.retain(|one| !self.tolerations.contains(one));
        self.tolerations.extend(other.tolerations);
        self.node_selector
            .retain(|key, value| other.node_selector.get(key) == Some(value));
        self
    }
}

/// The API server omits empty fields.
fn is_same(one: &Toleration, other: &Toleration) -> bool {
    let identity = |toleration: &Toleration| {
        [&toleration.key, &toleration.value, &toleration.effect].map(|field| field.clone().unwrap_or_default())
    };
    identity(one) == identity(other)
}

/// The pod template from which a member's pod was created.
fn requested_by(pod: &Pod, spec: &ClusterSpec, updates: Option<&Updates>) -> Option<PodSpec> {
    let hash = pod.annotations().get(TEMPLATE)?;
    let mut recorded = updates
        .into_iter()
        .flat_map(|updates| [&updates.working, updates.started()]);
    let settings = match recorded.find(|settings| settings.template == *hash && !settings.flags.is_empty()) {
        Some(settings) => &settings.pod,
        None => Some(&spec.pod).filter(|_| template(spec) == *hash)?,
    };
    let own = PodFields::decode(settings).template;
    Some(own.and_then(|own| own.spec).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_template_lacks_is_added() {
        let mut spec = ClusterSpec::new("db", "uid", 3);
        spec.pod.template = r#"{"spec":{"tolerations":[{"key":"own","value":""}],"nodeSelector":{"own":"a"}}}"#.into();
        let pod = |hash: &str, zone: &str| -> Pod {
            let placement = format!(
                "tolerations: [{{key: own}}, {{key: {zone}}}], nodeSelector: {{own: a, pool: b, zone: {zone}}}"
            );
            let text = format!(
                "{{metadata: {{annotations: {{{TEMPLATE}: '{hash}'}}}}, spec: {{containers: [], {placement}}}}}"
            );
            serde_yaml::from_str(&text).unwrap()
        };

        let hash = template(&spec);
        let pods = [pod(&hash, "one"), pod(&hash, "two"), pod("unknown", "three")];
        let expected = Additions {
            tolerations: serde_yaml::from_str("[{key: one}, {key: two}]").unwrap(),
            node_selector: [("pool".to_owned(), "b".to_owned())].into(),
        };
        assert_eq!(Additions::of(pods.iter(), &spec, None), expected);
    }
}
