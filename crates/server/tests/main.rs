//! The integration tests of the server. They share one binary, so that it is linked once and they run side by side.

mod fixture;

mod auth;
mod behind;
mod cancellation;
mod clients;
mod cold_reads;
mod coordination;
mod corruption;
mod damage;
mod damage_campaign;
mod differential;
mod documented;
mod drop_in;
mod etcdctl;
mod failover;
mod flags;
mod force_new_cluster;
mod full_disk;
mod gateway;
mod handover;
mod http2_debug;
mod hung_disks;
mod incarnation;
mod kv_paths;
mod large_revisions;
mod member;
mod metrics;
mod misaddressed;
mod relative_paths;
mod renewals;
mod restored_data;
mod salvage;
mod sessions;
mod shutdown;
mod tokens;
