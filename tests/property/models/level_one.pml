/*
 * Writes at level ONE to one key: stamps, tombstones, renewal and expiry.
 *
 * It describes
 *   kvstore/model/primitives.py            HybridClock                                     accept, catch_up
 *   kvstore/state/effects/operations.py    apply_hints, _apply_hint, _delete               hand_off, quorum_write
 *   kvstore/state/effects/changes.py       stamp_of, expire, _drop_tombstone               STAMP_OF, expire, drop_tombstone
 *   kvstore/state/effects/value_stamps.py  add, remove                                     renew, store
 *   kvstore/state/ordering/clock_steps.py  ClockSteps.effective                            EFFECTIVE, step_back
 *
 * Raft is taken as given: there is one state, of which each node has applied some earlier version. Any clock may be
 * ahead of the others. A deadline, an eviction, a rename and the end of a lease are all the step `expire`. Any change
 * of the record that does not write the value is the step `renew`. A delete mark counts as a tombstone. Copies of a
 * named write are not modelled.
 *
 * Checked, whenever a hint (a write that a node has acknowledged) reaches the log:
 *   not_lost     It is superseded only by a client's write with a higher stamp, that its node had not applied when it
 *                acknowledged the hint, and that is no earlier hint of that node.
 *   not_undone   It is applied only if no client's write with a higher stamp came before, even if that has expired.
 *                The documented exception is a write whose tombstone is dropped.
 *
 * Variants that must fail:
 *   STAMP_OF_ENTRY   the tombstone of an expiry has the stamp of its own entry, as below feature level 9
 *   STORED_STAMP     it has the value's stored stamp, which ignores a step back of log time
 *   NO_TOMBSTONE     an expiry leaves no tombstone
 *   STAMP_OF_RECORD  a renewal counts as a write of the value, as below feature level 11
 *   FLOOR            the dropped tombstones of other keys count for an absent key, as below feature level 11
 */

#define NODES 2         /* that accept writes at level ONE; the leader's name is 0, theirs are 1 and 2 */
#ifndef WRITES_MAX
#define WRITES_MAX 3
#endif
#define PENDING_MAX 2
#define RENEWALS_MAX 1

/* A stamp is a time and a name in one number. A clock that is ahead skips AHEAD times. */
#define STAMP(time, name) ((time) * 4 + (name))
#define TIME(stamp) ((stamp) / 4)
#define AHEAD 3
#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MAX(a, b) ((a) > (b) -> (a) : (b))

mtype = { ABSENT, VALUE, TOMBSTONE };

/* The replicated state. */
mtype key = ABSENT;
byte stamp;             /* of the record or the tombstone */
byte value_stamp;       /* 0 unless the record is newer than its value */
bool before_step;       /* whether the value or the tombstone is from before the step back */
byte step_cap;          /* 0 until log time has stepped back */
byte floor;             /* 0 except with FLOOR */
byte log_time = 2;

#define WRITTEN (value_stamp -> value_stamp : stamp)
#define EFFECTIVE (before_step -> MIN(WRITTEN, step_cap) : WRITTEN)
#define STAMP_OF (key == ABSENT -> floor : EFFECTIVE)

typedef Hint {
    byte given;         /* its stamp */
    bool saw_last       /* for the checks: its node had applied the last write of a client, or made it */
}
typedef Node {
    byte clock;
    bool sees_last;
    byte count;
    Hint pending[PENDING_MAX]
}
Node nodes[NODES];

/* For the checks. */
byte writes;
byte renewals;
byte last_written;      /* the effective stamp of the last write of a client that took effect */

byte taken;
hidden byte i, j, not_lost, not_undone;

inline store(deletes_, stamp_, writer) {
    key = (deletes_ -> TOMBSTONE : VALUE);
    stamp = stamp_;
    value_stamp = 0;
    before_step = false;
    last_written = stamp_;
    for (i : 0 .. NODES - 1) {
        nodes[i].sees_last = (i + 1 == writer);
        for (j : 0 .. PENDING_MAX - 1) {
            nodes[i].pending[j].saw_last = (i + 1 == writer && j < nodes[i].count)
        }
    }
}

/* After the last write the nodes' clocks are never read again, and would only multiply the states. */
inline count_write() {
    writes++;
    for (i : 0 .. NODES - 1) {
        nodes[i].clock = (writes < WRITES_MAX -> nodes[i].clock : 0)
    }
}

inline next_entry() {
    if
    :: log_time = log_time + 1
    :: log_time = log_time + AHEAD
    fi
}

inline quorum_write(deletes_) {
    next_entry();
    store(deletes_, STAMP(log_time, 0), 0);
    count_write()
}

inline renew() {
    log_time = log_time + AHEAD;
#ifdef STAMP_OF_RECORD
    before_step = false;
#else
    value_stamp = WRITTEN;
#endif
    stamp = STAMP(log_time, 0);
    renewals++
}

inline expire() {
    log_time = log_time + AHEAD;
#if defined(STAMP_OF_ENTRY)
    stamp = STAMP(log_time, 0);
#elif defined(STORED_STAMP)
    stamp = WRITTEN;
#else
    stamp = EFFECTIVE;
#endif
    value_stamp = 0;
    before_step = false;
#ifdef NO_TOMBSTONE
    key = ABSENT
#else
    key = TOMBSTONE
#endif
}

inline drop_tombstone() {
    last_written = 0;
    key = ABSENT; stamp = 0; before_step = false
}

inline step_back() {
    log_time = 1;
    step_cap = STAMP(log_time, 0);
    before_step = (key != ABSENT);
    floor = MIN(floor, step_cap);
    last_written = MIN(last_written, step_cap)
}

inline catch_up(n) {
    nodes[n].sees_last = true;
    if
    :: nodes[n].clock = MAX(nodes[n].clock, log_time)
    :: nodes[n].count == 0 -> nodes[n].clock = log_time     /* ClockMonitor resets a clock that is far ahead */
    fi
}

inline accept(n) {
    if
    :: nodes[n].clock = nodes[n].clock + 1
    :: nodes[n].clock = nodes[n].clock + AHEAD
    fi;
    nodes[n].pending[nodes[n].count].given = STAMP(nodes[n].clock, n + 1);
    nodes[n].pending[nodes[n].count].saw_last = nodes[n].sees_last;
    nodes[n].count++;
    count_write()
}

#define HEAD(n) nodes[n].pending[0]

inline hand_off(n) {
    log_time++;
    if
    :: taken = HEAD(n).given
    :: TIME(HEAD(n).given) > log_time -> taken = STAMP(log_time, n + 1)     /* capped, as too far ahead */
    fi;
    if
    :: taken < STAMP_OF ->
        not_lost = !HEAD(n).saw_last && taken < last_written;
        assert(not_lost)
    :: else ->
        not_undone = taken >= last_written;
        assert(not_undone);
        if
        :: store(false, taken, n + 1)
        :: store(true, taken, n + 1)
        fi
    fi;
    log_time = MAX(log_time, TIME(taken));
    taken = 0;
    nodes[n].count--;
    HEAD(n).given = nodes[n].pending[1].given;
    HEAD(n).saw_last = nodes[n].pending[1].saw_last;
    nodes[n].pending[1].given = 0; nodes[n].pending[1].saw_last = false
}

active [NODES] proctype node() {
end:
    do
    :: atomic { writes < WRITES_MAX -> catch_up(_pid) }
    :: atomic { writes < WRITES_MAX && nodes[_pid].count < PENDING_MAX -> accept(_pid) }
    :: atomic { nodes[_pid].count > 0 -> hand_off(_pid) }
    od
}

active proctype leader() {
end:
    do
    :: atomic { writes < WRITES_MAX -> quorum_write(false) }
    :: atomic { writes < WRITES_MAX -> quorum_write(true) }     /* it leaves a mark even if it finds nothing */
    :: atomic { key == VALUE -> expire() }
    :: atomic { key == TOMBSTONE -> drop_tombstone() }
    :: atomic { key == VALUE && renewals < RENEWALS_MAX -> renew() }
#ifdef FLOOR
    :: atomic { key == ABSENT -> floor = STAMP(log_time, 0) }
#endif
    :: atomic { step_cap == 0 -> step_back() }
    od
}
