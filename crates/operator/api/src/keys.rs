//! The keys of the labels, annotations and finalizers in `quorate.dev/`. docs/metadata.md is generated from this table.
//!
//! Invariant: all keys are released, because stored objects have them.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Users set it.
    Request,
    /// The operator sets it, and users may select or read it.
    Published,
    /// Only the operator interprets its value.
    Internal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Label,
    Annotation,
    Finalizer,
    SchedulingGate,
}

#[derive(Clone, Copy, Debug)]
pub struct Key {
    pub name: &'static str,
    pub audience: Audience,
    pub kind: Kind,
    /// The objects that have it.
    pub objects: &'static str,
    pub description: &'static str,
}

/// Defines a constant for each key, and [`ALL`].
macro_rules! keys {
    ($(
        $(#[doc = $doc:literal])+
        $constant:ident = $name:literal, $audience:ident $kind:ident on $objects:literal;
    )+) => {
        $($(#[doc = $doc])+ pub const $constant: &str = $name;)+

        pub const ALL: &[Key] = &[$(Key {
            name: $constant,
            audience: Audience::$audience,
            kind: Kind::$kind,
            objects: $objects,
            description: concat!($($doc),+),
        }),+];
    };
}

keys! {
    /// `TOKEN`: restarts every member once for each new token, one at a time.
    RESTART_ANNOTATION = "quorate.dev/restart", Request Annotation on "EtcdCluster";
    /// `TOKEN`: replaces the CAs, the generated passwords and the token key once for each new token, and ends all
    /// connections.
    REVOKE_ANNOTATION = "quorate.dev/revoke", Request Annotation on "EtcdCluster";
    /// `TOKEN [compact]`: defragments every member once for each new value, the leader last. `compact` discards the history first.
    DEFRAG_ANNOTATION = "quorate.dev/defrag", Request Annotation on "EtcdCluster";
    /// `MEMBER`: replaces that member, and keeps its volume for `storage.retainFor`.
    REPLACE_ANNOTATION = "quorate.dev/replace-member", Request Annotation on "EtcdCluster";
    /// `MEMBER [TOKEN]`: transfers leadership once for each new value. Later elections are not reverted.
    MOVE_LEADER_ANNOTATION = "quorate.dev/move-leader", Request Annotation on "EtcdCluster";
    /// `MEMBER@TOKEN`: keeps the data of that member when members disagree. The status shows the token.
    TRUST_ANNOTATION = "quorate.dev/trust", Request Annotation on "EtcdCluster";
    /// `HASH`: approves the recovery plan with this hash, like `spec.recovery.acknowledge`.
    RECOVER_ANNOTATION = "quorate.dev/recover", Request Annotation on "EtcdCluster";
    /// `BACKUP TOKEN [at=REVISION|TIME] [until=TIME] [no-backup]`: offers a plan that rolls the cluster back, once for
    /// each new value.
    RESTORE_ANNOTATION = "quorate.dev/restore", Request Annotation on "EtcdCluster";
    /// `KEY`: if `auth.rootPasswordSecretRef` names this entry and it is missing, the operator adds it.
    GENERATE_PASSWORD = "quorate.dev/generate-password", Request Annotation on "Secret";
    /// `Join` lets external members join. `Leave` removes the operator's members. `Cancel` removes the external ones.
    HANDOVER_ANNOTATION = "quorate.dev/handover", Request Annotation on "EtcdCluster";
    /// `"true"`: pauses the cluster, like `spec.paused`.
    PAUSE_ANNOTATION = "quorate.dev/pause", Request Annotation on "EtcdCluster";
    /// `NAME`: reserves the cluster for the operator that has this Lease in the cluster's namespace.
    OPERATOR_LEASE = "quorate.dev/operator-lease", Request Annotation on "EtcdCluster";
    /// `NUMBER`: the operator's updates reach clusters with a lower number first, and those without the label last.
    UPDATE_STAGE = "quorate.dev/update-stage", Request Label on "EtcdCluster";
    /// `TOKEN`: checks the stored backup, or a policy's store, once for each new token.
    CHECK = "quorate.dev/check", Request Annotation on "EtcdBackup";
    /// `DURATION`: how often a recorder reads its whole archive again. The default is `24h`, and the minimum `1h`.
    VERIFY_INTERVAL = "quorate.dev/verify-interval", Request Annotation on "EtcdBackup";

    /// The name of the cluster.
    CLUSTER = "quorate.dev/cluster", Published Label on "the objects of a cluster";
    /// The name of the member.
    MEMBER = "quorate.dev/member", Published Label on "Pod, PersistentVolumeClaim";
    /// `member` for members, `backup` for pods that use a store, and `volume-work` for other jobs.
    ROLE = "quorate.dev/role", Published Label on "Pod";
    /// `"true"`: its member was removed, and the data is retained.
    RETIRED = "quorate.dev/retired", Published Label on "PersistentVolumeClaim";
    /// The ID of the member whose data it holds.
    MEMBER_ID = "quorate.dev/member-id", Published Annotation on "PersistentVolumeClaim";
    /// The ID of the cluster whose data it holds.
    CLUSTER_ID = "quorate.dev/cluster-id", Published Annotation on "PersistentVolumeClaim";
    /// The name of the policy that has created it.
    SCHEDULED_BY_LABEL = "quorate.dev/scheduled-by", Published Label on "EtcdBackup";
    /// Its scheduled time, in milliseconds since the Unix epoch.
    SCHEDULED_AT_ANNOTATION = "quorate.dev/scheduled-at", Published Annotation on "EtcdBackup";
    /// The name of the EtcdBackup that it works for.
    BACKUP_LABEL = "quorate.dev/backup", Published Label on "Pod";
    /// The name of the cluster that a job works for. The cluster's egress rules select it.
    JOB_OF = "quorate.dev/job-of", Published Label on "Pod";
    /// The UID of the cluster that the Secret was published for.
    CLIENT_OF = "quorate.dev/client-of", Published Label on "Secret";
    /// The name of the client.
    CLIENT_NAME = "quorate.dev/client", Published Annotation on "Secret";
    /// The name of the cluster whose credentials it keeps beyond the cluster's deletion.
    KEPT_FOR = "quorate.dev/kept-for", Published Label on "Secret";
    /// When the oldest copy that may still be in use stops working. Remove it once all copies are renewed.
    OUTDATED_UNTIL = "quorate.dev/outdated-copies-expire", Published Annotation on "Secret";
    /// Keeps the cluster until its `deletionPolicy` has been applied.
    DATA_FINALIZER = "quorate.dev/data", Published Finalizer on "EtcdCluster";
    /// Keeps a backup with `deletionPolicy: Delete` until its stored object is deleted.
    STORED_OBJECT_FINALIZER = "quorate.dev/stored-object", Published Finalizer on "EtcdBackup";
    /// Keeps a policy until it has the last writes of its cluster.
    LAST_BACKUP_FINALIZER = "quorate.dev/last-backup", Published Finalizer on "EtcdBackup";

    /// The namespace and the name with which a client's Secret was published. The operator deletes no copy of it.
    PUBLISHED_AS = "quorate.dev/published-as", Internal Annotation on "Secret";
    /// The UID of the cluster that the volume or the kept credentials belong to.
    CLUSTER_UID = "quorate.dev/cluster-uid", Internal Annotation on "PersistentVolumeClaim, Secret";
    /// The state of the volume, as JSON.
    VOLUME = "quorate.dev/volume", Internal Annotation on "PersistentVolumeClaim";
    /// The last state of the volume that the operator could not read completely.
    UNREADABLE_VOLUME = "quorate.dev/unreadable-volume", Published Annotation on "PersistentVolumeClaim";
    /// The storage class in the spec when the claim was created.
    REQUESTED_CLASS = "quorate.dev/requested-class", Internal Annotation on "PersistentVolumeClaim";
    /// The namespace and the name of the Lease of the operator that wrote a cluster's record.
    RELEASE = "quorate.dev/operator", Internal Annotation on "ConfigMap";
    /// The hash of the settings that a member was created with.
    TEMPLATE = "quorate.dev/template", Internal Annotation on "Pod";
    /// The hash of a member's manifest without its resources.
    SHAPE = "quorate.dev/shape", Internal Annotation on "Pod";
    /// When a member was last resized, in milliseconds since the Unix epoch.
    RESIZED = "quorate.dev/resized", Internal Annotation on "Pod";
    /// The member listens on a port that clients do not use, because its cluster is being deleted.
    FENCED = "quorate.dev/fenced", Internal Annotation on "Pod";
    /// The member's container is stopped for a recovery.
    SUSPENDED = "quorate.dev/suspended", Internal Annotation on "Pod";
    /// The value of `--initial-cluster`.
    INITIAL_CLUSTER = "quorate.dev/initial-cluster", Internal Annotation on "Pod";
    /// The value of `--initial-cluster-state`.
    INITIAL_STATE = "quorate.dev/initial-cluster-state", Internal Annotation on "Pod";
    /// The operator has set cluster-autoscaler's `safe-to-evict`.
    EVICTABLE = "quorate.dev/evictable", Internal Annotation on "Pod";
    /// The image that the pod tries.
    TRIAL_IMAGE = "quorate.dev/trial-image", Internal Annotation on "Pod";
    /// Holds a job on a volume until the operator has confirmed it.
    WORK_GATE = "quorate.dev/confirmation", Internal SchedulingGate on "Pod";
    /// The hash of the settings that can keep a job's pod from starting.
    JOB_SETTINGS = "quorate.dev/settings", Internal Annotation on "Pod";
    /// The number of a backup's attempt, from 1.
    ATTEMPT = "quorate.dev/attempt", Internal Annotation on "Pod";
    /// The hash of the inputs that a job was started with.
    BASIS = "quorate.dev/basis", Internal Annotation on "Pod";
    /// The pod checks or deletes several of the backups that are stored under this name.
    BATCH_OF = "quorate.dev/batch-of", Internal Annotation on "Pod";
    /// The pod reads a store for the plugin.
    READER_LABEL = "quorate.dev/reader", Internal Label on "Pod";
    /// The ID of the store survey that the pod runs.
    SURVEY = "quorate.dev/survey", Internal Label on "Pod";
    /// The hash of the name of the claim that a recorder writes to.
    RECORDS_TO = "quorate.dev/records-to", Internal Label on "Pod";
    /// The hash of the name of the claim that a restore reads.
    RESTORES_FROM = "quorate.dev/restores-from", Internal Label on "Pod";
    /// Retention no longer keeps this backup. Its stored object is deleted first.
    PRUNE = "quorate.dev/prune", Internal Annotation on "EtcdBackup";
    /// The hash of the spec that the etcd chart has rendered.
    SPEC_HASH = "quorate.dev/spec-hash", Internal Annotation on "EtcdCluster";
    /// When the deletion of a local cluster was requested.
    DELETED_AT = "quorate.dev/deleted-at", Internal Annotation on "EtcdCluster";
    /// The selector and the ports of an adopted Service before the adoption, as JSON.
    PREVIOUS_TARGET = "quorate.dev/previous-target", Internal Annotation on "Service";
    /// A revocation changes this value, so that the kubelet updates the mounted Secrets at once.
    SECRETS_CHANGED = "quorate.dev/secrets-changed", Internal Annotation on "Pod";
    /// When a CA's bundle last changed, in milliseconds since the Unix epoch.
    BUNDLE_CHANGED = "quorate.dev/changed", Internal Annotation on "Secret";
    /// The hashes of the CAs that were published with a client's certificate.
    PUBLISHED_CAS = "quorate.dev/authorities", Internal Annotation on "Secret";
}
