#!/usr/bin/env bash
# Rehearse a lasting federation on this machine: hand-written policies and jobs, and sites that
# join, leave and change their data or key without a restart. Run it in an empty directory. Each new
# directory stands for a machine; docs/operations.md explains the commands.
set -eu

# Each site gets 800 labeled texts. The coordinator has only the unlabeled ones in public.csv.
mkdir rehearsal && cd rehearsal
python - <<'END'
import random

random.seed(0)
words = {"negative": ["dull", "slow", "rude", "cold"], "positive": ["kind", "fast", "warm", "calm"]}
for site in ("north", "south", "east", "west", "public"):
    with open(f"{site}.csv", "w") as file:
        print("text" if site == "public" else "text,label", file=file)
        for label in random.choices(list(words), k=800):
            text = f"visit {random.getrandbits(48)} was {random.choice(words[label])}"
            print(text if site == "public" else f"{text},{label}", file=file)
END

# These invitations have no --job, so joining consents to none. --num-samples is the agreed size,
# which caps a site's weight.
enroll() {
  fingerprint=$(fedkd deploy invite server $1 --server localhost:18443 | cut -d ' ' -f 2)
  fedkd deploy join $1 server/invitations/$1.json --fingerprint $fingerprint --data $1.csv
  fedkd deploy admit server $1/application.json --num-samples 800
}
for client in north south east; do enroll $client; done
fedkd deploy up server

# Real operators compare the roster's fingerprint with each other, or the coordinator could pose as
# their peers.
trust() {
  fingerprint=$(fedkd check server | tail -n 1)
  for client in "$@"; do fedkd deploy trust $client server/roster.json --fingerprint $fingerprint; done
}
trust north south east

# Each site requires DP-SGD with a lifetime budget of 4, of which one job may spend 2. DP needs a
# declared size and classes, which sed uncomments. `check` reads the data as a job would.
start() {
  sed -i 's/^# num_samples/num_samples/; s/^# class_names/class_names/' $1/client.toml
  cat > $1/policy.toml <<'END'
epsilon = 4.0
delta = 1e-5
mechanism = { name = "dp-sgd" }
[approval]
max_job_epsilon = 2.0
END
  fedkd check $1
  fedkd deploy up $1
}
for client in north south east; do start $client; done
fedkd deploy status server

# A job is a scenario without private data. The server delivers its unlabeled texts to the sites.
cat > job.toml <<'END'
name = "visits"
[data]
source = "public.csv"
labeled = false
[labels]
keep = ["negative", "positive"]
[clients]
count = 3
[[method]]
name = "cross-entropy"
END
job=$(fedkd deploy submit server job.toml)
fedkd deploy jobs server

# The job waits until each operator has reviewed and approved it.
finish() {
  id=$1; shift
  for client in "$@"; do
    until test -f $client/state/$id/job.json; do sleep 1; done
    fedkd deploy review $client $id
    fedkd deploy approve $client $id
  done
  fedkd deploy wait server $id
}
finish $job north south east
fedkd report server/work/runs/visits/$job

# Only the student's training changes, so the sites send their stored predictions at no cost.
finish $(fedkd deploy submit server job.toml --set student.epochs=5) north south east

# West joins, so everyone must trust the new roster. South gets a new record, and discards its old
# teacher. Only these two train and spend budget in the next job.
enroll west
trust north south east west
start west

echo "the new ward was calm,positive" >> south.csv
fedkd deploy refresh south
finish $(fedkd deploy submit server job.toml --set clients.count=4) north south east west

# East leaves, and south replaces its key. The first job's signatures still verify.
fedkd deploy remove server east
fedkd deploy renew south
fedkd deploy admit server south/application.json --num-samples 801
trust north south west
finish $(fedkd deploy submit server job.toml) north south west
fedkd ledger server/work/runs/visits/$job/0 --verify server/roster.json

for machine in north south east west server; do fedkd deploy down $machine; done
