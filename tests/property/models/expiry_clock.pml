/*
 * The expiry clock of three nodes, through elections, outages and restarts.
 *
 * It describes
 *   kvstore/node/clocks/expiry_clock.py          ExpiryClock: the inlines have the names of its methods
 *   kvstore/node/clocks/monitor.py               ClockMonitor, which sends readings and asks the voters
 *   kvstore/state/lifetimes/expiry_deadlines.py  Deadlines.advance: `resumed_term`
 *
 * Real time is `now`. It advances only by outages, each much longer than a message normally takes. A clock is
 * represented by its lag behind real time, which stays the same while it runs. So a lower lag is a higher clock, and a
 * reading that arrives late gives a higher lag than its leader's clock has.
 *
 * Raft is taken as given. There is one leader at a time; it appends a no-op and at most one entry with a reading. Term 1
 * has committed both, and some key has a deadline. The credit of downtime by wall clocks is not modelled.
 *
 * Checked, whenever a leader appends a reading:
 *   never_early     The clock has not advanced faster than real time since the previous reading in the log.
 *   never_back      It has not gone back.
 *   loss_recorded   If it has advanced slower, the entry is marked `resumed`, so that the loss counts as downtime.
 *   outage_counts   Nothing is lost if the author of the previous reading leads again or has answered, provided that it
 *                   has stayed up and knew the time.
 * And whenever a follower applies entries:
 *   not_set_back    A follower that knew the time does not set its clock back, unless the clock was resumed.
 *
 * Variants that must fail:
 *   LOG_OVER_ESTIMATE   a new leader takes an unapplied reading of a later term for the present time, as up to 0.11.0
 *   ENTRY_OVER_READING  a follower does the same with an entry that it applies, as up to 0.11.0
 *   ANY_TERM            a new leader continues from its highest estimate, of whatever term
 *   ALWAYS_CURRENT      a leader that has ever received a reading directly trusts its estimate
 */

/* A fourth term takes more than ten million states. */
#define NODES 3
#ifndef TERMS
#define TERMS 3
#endif
#ifndef OUTAGES
#define OUTAGES 2
#endif
#ifndef RESTARTS
#define RESTARTS 1
#endif

#define NOBODY NODES
#define UNKNOWN 9       /* the lag of an estimate that does not exist */
#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MAX(a, b) ((a) > (b) -> (a) : (b))

/* A log is a set of entries, as bits. So the more up-to-date of two logs is the greater number. */
#define NOOP(t) (1 << (2 * (t) - 2))
#define READING(t) (1 << (2 * (t) - 1))
#define FIRST_TERM (NOOP(1) | READING(1))

typedef Term {
    byte value;         /* of its reading */
    byte lag;           /* of its leader's clock at that reading */
    byte author = NOBODY    /* for the checks: its leader, while that stays up and knows the time */
}
typedef Node {
    byte log = FIRST_TERM;
    byte applied = FIRST_TERM;
    byte estimates[TERMS + 1] = UNKNOWN;
    byte term = 1;      /* of the last applied reading */
    byte direct_term = 1;
    byte highest;
    byte resumed_term
}

Term terms[TERMS + 1];
Node nodes[NODES];
byte now, restarts;
byte committed = FIRST_TERM;
byte resumed_entries;
byte last_term = 1;
byte sent = UNKNOWN;    /* the value of the last direct reading of `last_term`, which may still be under way */

/* The leader of `last_term`. */
byte leader = 0;
byte led_lag;
byte log_terms;         /* a set, as bits */
bool resumed, asking;
bool author_answered;   /* for the checks */

hidden byte t, previous, shown, shown_before, resumed_before;
hidden byte never_early, never_back, loss_recorded, outage_counts, not_set_back;

/* By way of a variable, so that Spin reports the name. */
#define CHECK(name, condition) name = (condition); assert(name)

#define L nodes[leader]
#define IS_CURRENT(n, lag) (nodes[n].direct_term > 0 && (lag) <= nodes[n].highest)
#define UNRECORDED_DOWNTIME (resumed && L.resumed_term != last_term)

inline update_estimate(n, term_, lag_) {
    nodes[n].estimates[term_] = MIN(nodes[n].estimates[term_], lag_)
}

inline on_reading(n, term_, lag_) {
    if
    :: term_ >= nodes[n].term ->
        nodes[n].direct_term = MAX(nodes[n].direct_term, term_);
        update_estimate(n, term_, lag_);
        nodes[n].highest = MIN(nodes[n].highest, lag_)
    :: else
    fi
}

/* Sets `shown` to the lag of a follower's clock. */
inline now_ms(n) {
    shown = nodes[n].estimates[(nodes[n].direct_term -> nodes[n].direct_term : nodes[n].term)];
    if
    :: nodes[n].term > nodes[n].direct_term ->
#ifdef ENTRY_OVER_READING
        shown = nodes[n].estimates[nodes[n].term]
#else
        shown = MIN(shown, nodes[n].estimates[nodes[n].term])
#endif
    :: else
    fi
}

inline on_applied_reading(n) {
    update_estimate(n, t, now - terms[t].value);
    nodes[n].term = t;
    if
    :: resumed_entries & READING(t) ->
        nodes[n].resumed_term = t;
        nodes[n].direct_term = 0; nodes[n].highest = UNKNOWN;
        if
        :: n == leader && t == last_term -> on_reading(n, t, led_lag)
        :: else
        fi
    :: else
    fi
}

/* Applies the entries that the node has, as far as they are committed. */
inline apply(n) {
    for (t : 1 .. TERMS) {
        if
        :: nodes[n].log & committed & ~nodes[n].applied & READING(t) -> on_applied_reading(n)
        :: else
        fi
    }
    nodes[n].applied = nodes[n].log & committed;
    for (t : 1 .. TERMS) {      /* what is never read again only multiplies the states */
        nodes[n].estimates[t] = (t < nodes[n].term && t != nodes[n].direct_term -> UNKNOWN : nodes[n].estimates[t])
    }
}

/* Sets `previous` to the term of the last reading in the leader's log. */
inline find_previous() {
    for (t : 1 .. TERMS) {
        previous = (L.log & READING(t) -> t : previous)
    }
}

inline start_clock() {
    led_lag = UNKNOWN;
    for (t : 1 .. TERMS) {
#ifdef ANY_TERM
        led_lag = MIN(led_lag, L.estimates[t])
#else
        led_lag = (log_terms & (1 << t) -> MIN(led_lag, L.estimates[t]) : led_lag)
#endif
    }
#ifdef LOG_OVER_ESTIMATE
    led_lag = (previous > L.term -> now - terms[previous].value : led_lag);
#endif
#if defined(ALWAYS_CURRENT) || defined(LOG_OVER_ESTIMATE)
    resumed = (L.direct_term == 0);
#else
    resumed = !IS_CURRENT(leader, led_lag);
#endif
    asking = resumed;
    if
    :: !resumed -> on_reading(leader, last_term, led_lag)
    :: else
    fi
}

inline lead(n) {
    leader = n;
    last_term++;
    sent = UNKNOWN;
    find_previous();
    /* Of the applied terms after the last reading, the node remembers only the latest. */
    for (t : 1 .. TERMS) {
        if
        :: t == previous || (t > previous && (L.log & NOOP(t)) && L.applied < NOOP(t + 1)) ->
            log_terms = log_terms | (1 << t)
        :: else
        fi
    }
    if
    :: previous > L.term -> update_estimate(leader, previous, now - terms[previous].value)
    :: else
    fi;
    L.log = L.log | NOOP(last_term);
    start_clock()
}

inline on_answer(voter) {
    find_previous();
    author_answered = author_answered || terms[previous].author == voter;
    for (t : 1 .. TERMS) {
        if
        :: t >= nodes[voter].term && (log_terms & (1 << t)) && IS_CURRENT(voter, nodes[voter].estimates[t]) ->
            on_reading(leader, t, nodes[voter].estimates[t])
        :: else
        fi
    }
    start_clock()
}

inline forget_leader() {
    leader = NOBODY; led_lag = 0; log_terms = 0; resumed = false; asking = false; author_answered = false
}

inline follow() {
    if
    :: UNRECORDED_DOWNTIME -> update_estimate(leader, last_term, led_lag)
    :: else -> on_reading(leader, last_term, led_lag)
    fi;
    forget_leader()
}

inline append_reading() {
    find_previous();
    CHECK(never_early, led_lag >= terms[previous].lag);
    CHECK(never_back, now - led_lag >= terms[previous].value);
    CHECK(loss_recorded, led_lag == terms[previous].lag || resumed);
    CHECK(outage_counts, led_lag == terms[previous].lag || (terms[previous].author != leader && !author_answered));
    terms[last_term].value = now - led_lag;
    terms[last_term].lag = led_lag;
    resumed_entries = resumed_entries | (resumed -> READING(last_term) : 0);
    terms[last_term].author = (resumed -> NOBODY : leader);
    L.log = L.log | READING(last_term);
    log_terms = 0; author_answered = false
}

inline restart(n) {
    restarts++;
    if
    :: n == leader -> forget_leader()
    :: else
    fi;
    for (t : 1 .. TERMS) {
        nodes[n].estimates[t] = UNKNOWN;
        terms[t].author = (terms[t].author == n -> NOBODY : terms[t].author)
    }
    /* The commit index is stored lazily, so the node may start with less than it had applied. */
    nodes[n].applied = FIRST_TERM; nodes[n].term = 1; nodes[n].resumed_term = 0;
    nodes[n].estimates[1] = now; nodes[n].direct_term = 0; nodes[n].highest = UNKNOWN
}

/*
 * No election follows the last term, so what its followers know matters no more. Only their answers are modelled then.
 * Nodes 1 and 2 start alike, so it is enough that one of them can win the first election.
 */
#define MATTERS (last_term < TERMS)
#define FOLLOWS(n) (MATTERS && leader != NOBODY && leader != n)
#define MAY_WIN(n) (MATTERS && leader == NOBODY && (last_term > 1 || n != 2))
#define OTHER(n, k) nodes[(n + k) % NODES]
#define EARLIER_TERMS (L.log & (NOOP(last_term) - 1))

proctype node(byte n) {
end:
    do
    :: d_step {
        MAY_WIN(n) && (nodes[n].log >= OTHER(n, 1).log || nodes[n].log >= OTHER(n, 2).log) -> lead(n)
    }
    :: d_step { asking && n != leader -> on_answer(n) }
    /* Appends: the leader's whole log, or only the entries of earlier terms. */
    :: d_step { FOLLOWS(n) && nodes[n].log != L.log -> nodes[n].log = L.log }
    :: d_step { FOLLOWS(n) && (EARLIER_TERMS & ~nodes[n].log) -> nodes[n].log = EARLIER_TERMS }
    :: d_step { FOLLOWS(n) && (nodes[n].log & NOOP(last_term)) && nodes[n].log > committed -> committed = nodes[n].log }
    :: d_step {
        (MATTERS || n == leader) && (nodes[n].log & committed) != nodes[n].applied ->
        now_ms(n);
        shown_before = shown; resumed_before = nodes[n].resumed_term;
        apply(n);
        now_ms(n);
        CHECK(not_set_back, shown <= shown_before || !nodes[n].direct_term || nodes[n].resumed_term != resumed_before)
    }
    :: d_step { FOLLOWS(n) && !UNRECORDED_DOWNTIME -> sent = now - led_lag; on_reading(n, last_term, led_lag) }
    /*
     * A direct reading that arrives late, as at a process that was paused. A process that has no earlier reading to
     * compare it with cannot notice that: the election then costs the time that this one message took.
     */
    :: d_step { MATTERS && n != leader && sent != UNKNOWN && nodes[n].direct_term -> on_reading(n, last_term, now - sent) }
    :: d_step { MATTERS && restarts < RESTARTS -> restart(n) }
    od
}

init {
    d_step {
        terms[1].author = 0;
        for (t : 0 .. NODES - 1) { nodes[t].estimates[1] = 0 }
        skip
    }
    atomic { run node(0); run node(1); run node(2) }
end:
    do
    :: d_step { MATTERS && now < OUTAGES -> now++ }
    :: d_step { asking -> asking = false }
    :: d_step { leader != NOBODY && !asking && !(L.log & READING(last_term)) -> append_reading() }
    :: d_step { MATTERS && leader != NOBODY -> follow() }
    od
}
