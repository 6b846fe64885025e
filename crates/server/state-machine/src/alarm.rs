//! Alarms of the cluster's members.
//!
//! Invariant: only log entries raise and clear alarms, so all members have the same ones. While a NOSPACE alarm is
//! active, writes that need space are rejected; while a CORRUPT alarm is active, all writes are (see [`crate::apply`]).

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::{AlarmMember, AlarmType};

/// The active alarms, by type and member.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Alarms {
    // Types are stored as numbers, so that an alarm type of a newer version is preserved.
    active: BTreeMap<(i32, u64), AlarmMember>,
}

impl Alarms {
    /// Restores the alarms from the keys of the bucket `alarm`.
    pub fn recover(keys: impl IntoIterator<Item = Bytes>) -> Result<Alarms, prost::DecodeError> {
        let mut alarms = Alarms::default();
        for key in keys {
            let alarm = AlarmMember::decode(key)?;
            alarms.active.entry((alarm.alarm, alarm.member_id)).or_insert(alarm);
        }
        Ok(alarms)
    }

    /// Raises an alarm. Returns it, and whether it is new and must be stored.
    pub fn activate(&mut self, member_id: u64, alarm: i32) -> (AlarmMember, bool) {
        let known = self.active.contains_key(&(alarm, member_id));
        let alarm = *self
            .active
            .entry((alarm, member_id))
            .or_insert(AlarmMember { member_id, alarm });
        (alarm, !known)
    }

    /// Clears an alarm. Returns it if it was active, so that it can be deleted from the database.
    pub fn deactivate(&mut self, member_id: u64, alarm: i32) -> Option<AlarmMember> {
        self.active.remove(&(alarm, member_id))
    }

    /// The alarms of one type, or all of them for `NONE`; sorted by type and member.
    pub fn list(&self, kind: i32) -> Vec<AlarmMember> {
        let all = kind == AlarmType::None as i32;
        self.active
            .values()
            .filter(|alarm| all || alarm.alarm == kind)
            .copied()
            .collect()
    }

    pub fn is_active(&self, kind: AlarmType) -> bool {
        self.active.keys().any(|(alarm, _)| *alarm == kind as i32)
    }
}

/// The key of an alarm in the bucket `alarm` (etcd server/storage/schema/alarm.go).
pub fn alarm_key(alarm: &AlarmMember) -> Bytes {
    alarm.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_are_stored_and_recovered() {
        let mut alarms = Alarms::default();
        let (first, new) = alarms.activate(7, AlarmType::Nospace as i32);
        assert!(new);
        assert!(!alarms.activate(7, AlarmType::Nospace as i32).1);
        let (second, _) = alarms.activate(u64::MAX, AlarmType::Corrupt as i32);
        assert_eq!(alarms.list(AlarmType::None as i32), vec![first, second]);
        assert_eq!(alarms.list(AlarmType::Corrupt as i32), vec![second]);
        let again = Alarms::recover([alarm_key(&first), alarm_key(&second)]).unwrap();
        assert_eq!(again, alarms);
        assert!(alarms.is_active(AlarmType::Nospace));
        assert_eq!(alarms.deactivate(7, AlarmType::Nospace as i32), Some(first));
        assert_eq!(alarms.deactivate(7, AlarmType::Nospace as i32), None);
        assert!(!alarms.is_active(AlarmType::Nospace));
    }

    #[test]
    fn alarm_keys_are_protobuf_messages() {
        assert_eq!(
            &alarm_key(&AlarmMember { member_id: 5, alarm: 1 })[..],
            [0x08, 5, 0x10, 1]
        );
        assert!(Alarms::recover([Bytes::from_static(&[0xff])]).is_err());
    }
}
