//! One operator with many clusters. `make simulate-fleet` runs the loss of nodes with 100 and 1,000 clusters.

use simulator_operator::fleet;
use simulator_operator::operators::MAX_CONCURRENT_BACKUPS;

#[test]
#[ignore = "needs much CPU time"]
fn clusters_are_repaired_after_losing_a_tenth_of_the_nodes() {
    let result = fleet::lose_nodes(12).unwrap();
    println!("{result}");
    assert!(result.degraded > 0);
    // Each cluster updates its status twice, with two requests each, and its record at most once. Observations cost nothing.
    assert!(result.requests_per_minute <= 12 * 5);
}

#[test]
#[ignore = "needs much CPU time"]
fn clusters_at_rest_cause_no_requests() {
    assert_eq!(fleet::requests_at_rest().unwrap(), 0);
}

#[test]
#[ignore = "needs much CPU time"]
fn backups_with_the_same_schedule_stay_within_the_limit() {
    assert_eq!(fleet::share_schedule(10).unwrap(), MAX_CONCURRENT_BACKUPS);
}

#[test]
#[ignore = "needs much CPU time"]
fn bad_default_image_harms_at_most_one_cluster() {
    let result = fleet::upgrade(4).unwrap();
    println!("{result}");
    assert_eq!(result.harmed, [0, 1, 1]);
}

#[test]
#[ignore = "needs much CPU time"]
fn few_clusters_move_a_member_at_once() {
    assert_eq!(fleet::add_zone(7).unwrap(), quorate::planner::fleet::MOVING_MAX);
}
