#!/usr/bin/env bash
# Deploy the private job of docs/heart-disease.md on this machine. Run it in that tutorial's
# directory, after step 4. Each new directory stands for a machine; docs/deploy.md has the steps.
set -eu

fedkd export runs/private job --job
fedkd deploy invite server cleveland hungarian switzerland va --server localhost:18443 --job job/job.toml > fingerprints.txt

# Each hospital holds out every fifth patient, and enters limits that no job can relax: epsilon 1
# for all jobs together, or 1.5 if the three others collude with the coordinator. A real operator
# omits --yes, and reads what the job asks for.
while read hospital fingerprint; do
  awk 'NR == 1 || NR % 5 != 0' hospitals/$hospital.csv > $hospital-train.csv
  awk 'NR == 1 || NR % 5 == 0' hospitals/$hospital.csv > $hospital-test.csv
  fedkd deploy join $hospital server/invitations/$hospital.json --fingerprint $fingerprint --yes \
    --data $hospital-train.csv --set data.test=$hospital-test.csv --epsilon 1 --max-unmasked-epsilon 1.5
done < fingerprints.txt

# Real operators compare the roster's fingerprint with each other, not with the coordinator.
fingerprint=$(fedkd deploy admit server */application.json | tail -n 1)
fedkd deploy up server
for hospital in cleveland hungarian switzerland va; do
  fedkd deploy trust $hospital server/roster.json --fingerprint $fingerprint
  fedkd deploy up $hospital
done
fedkd deploy submit server job/job.toml --wait
fedkd ledger server/work/runs/private/*/0 --verify server/roster.json

# The job has used up the budget, so no later job can train on these data, and the coordinator gets
# no test metrics. A hospital can still evaluate and personalize the student, which releases nothing.
fedkd personalize cleveland cleveland/personalized
fedkd predict cleveland/personalized cleveland-test.csv --output risks.csv

for machine in cleveland hungarian switzerland va server; do fedkd deploy down $machine; done
