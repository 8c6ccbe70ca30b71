"""Builds traces that TLC must reject, by removing a step or moving it after one that depends on it.

Each finder returns the indices of a step and of a later step that depends on it, or None.
"""

import dataclasses


def store_and_ack(case):
    """Finds the store that completes a write quorum, and the acknowledgement that needs it."""
    write_quorum, held = case.group[1], {}
    for place, step in enumerate(case.steps):
        if step["do"] == "append":
            held.setdefault(step["at"], []).append(place)
        elif step["do"] == "ack" and len(held.get(step["at"], [])) == write_quorum:
            return held[step["at"]][-1], place
    return None


def fence_and_proposal(case):
    """Finds the fence that completes a recovery's quorum, and the proposal that needs it."""
    replicas, write_quorum, _ = case.group
    for place, step in enumerate(case.steps):
        if step["do"] == "propose" and not step["loss"]:
            fences = [at for at, fence in enumerate(case.steps[:place]) if (fence["do"], fence.get("epoch")) == ("fence", step["epoch"])]
            if len(fences) == replicas - write_quorum + 1:
                return fences[-1], place
    return None


def seal_and_end(case):
    """Finds the seal, and a node that truncates its replica to it."""
    places = {step["do"]: place for place, step in enumerate(case.steps)}
    return (places["sealed"], places["end"]) if {"sealed", "end"} <= places.keys() else None


def store_and_ack_in_topic(case):
    opened, stores = None, []       # of the newest segment
    for place, step in enumerate(case.steps):
        if step["do"] in ("create", "sealed"):
            opened, stores = step, []
        elif step["do"] == "store" and step["node"] in opened["set"]:
            stores.append((place, step))
        elif step["do"] == "found":
            # Records that a node finds at start-up count as stored.
            stores = [(at, store) for at, store in stores if store["node"] != step["node"]]
            stores.insert(0, (None, {"node": step["node"], "start": 0, "at": step["at"]}))
        elif step["do"] == "ack":
            having = [at for at, store in stores if store["start"] < step["at"] <= store["at"]]
            if len(having) == opened["quorum"] and having[-1] is not None:
                return having[-1], place
    return None


def fence_and_proposal_in_topic(case):
    opened = None
    for place, step in enumerate(case.steps):
        if step["do"] in ("create", "sealed"):
            opened = step
        elif step["do"] == "propose":
            fences = [at for at, fence in enumerate(case.steps[:place]) if fence["do"] == "fence" and fence["node"] in opened["set"]
                      and (fence["seg"], fence["epoch"]) == (step["seg"], step["epoch"])]
            if len(fences) == len(opened["set"]) - opened["quorum"] + 1:
                return fences[-1], place
    return None


def seal_and_next_segment(case):
    """Finds a seal, and the first record of the next segment."""
    for place, step in enumerate(case.steps):
        if step["do"] == "sealed":
            for later in range(place + 1, len(case.steps)):
                if (case.steps[later]["do"], case.steps[later].get("seg")) == ("send", step["seg"] + 1):
                    return place, later
    return None


NEEDED = {
    "Replication": {"store": store_and_ack, "fence": fence_and_proposal, "seal": seal_and_end},
    "SegmentChain": {"store": store_and_ack_in_topic, "fence": fence_and_proposal_in_topic, "seal": seal_and_next_segment},
}


def broken(cases, count):
    """Returns, per specification and kind of step, up to `count` cases with the step removed and as many delayed."""
    made = []
    for spec, needed in NEEDED.items():
        for kind, find in needed.items():
            found = [(case, places) for case in cases if case.spec == spec and (places := find(case))][:count]
            for case, (step, later) in found:
                without, swapped = case.steps.copy(), case.steps.copy()
                del without[step]
                swapped[step], swapped[later] = swapped[later], swapped[step]
                made.append(dataclasses.replace(case, steps=without, broken=f"{kind} taken out"))
                made.append(dataclasses.replace(case, steps=swapped, broken=f"{kind} too late"))
    return made
