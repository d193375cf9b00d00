"""Secure aggregation: sum client predictions without revealing any individual contribution.

This is the protocol of Bonawitz et al. (2017, Figure 4) in its variant for active adversaries.
Every client exchanges keys, masks and Shamir shares with every other.

For N invited clients, the policy gives c colluders and at least m survivors, where m is raised if
necessary so that 2m − N > c and m ≥ c + 2. The threshold of the shares is m. Every sum thus has
h = m − c honest clients, which is what each share of distributed noise assumes, as does each share
of a table's noise without DP (:mod:`.shared_noise`).

1. Keys. Clients check the terms (members, c, m, and weights or noise) and sign them with new public
   keys.
2. Shares. They verify their peers' signatures, and send each an encrypted share of their mask key
   and of their self-mask seed.
3. Participants. They decrypt their shares, and sign the list of those who sent any.
4. Upload. They send their integers modulo 2³², plus a self-mask and one mask per participant. This
   spends the budget.
5. Survivors. They sign the list of clients who uploaded.
6. Unmasking. They reveal shares of each survivor's seed and each dropout's key.

We add two checks to the paper. Step 3 is a round of its own, so that a sum which must fail does so
before it spends budget. And the server compares each reconstructed secret with its owner's signed
public key, so that a bad share stops the sum instead of falsifying it.

A malicious server cannot unmask a sum of fewer than m clients:

- It cannot report different dropouts to different clients. A client needs m confirmations of its
  list. Any two groups of m share an honest client, who confirms only once. So nobody's seed and key
  are both revealed.
- It cannot isolate a client. The survivors must all have confirmed the same participants. Any two
  honest ones thus have a secret mask, and the masks cancel only in the sum over all of them.
- It cannot replay a session. It may start over only with fewer members, and only with clients that
  have not uploaded. They draw new secrets.

It does choose whom to invite, and so N (see :func:`.terms.smallest_sum`). It can also subtract two
sums over different survivors:

- Without DP, that would expose exact values. Each client therefore confirms only one list of
  survivors per job, and a sum is unmasked only if all of its survivors have confirmed. Two sums of
  a job thus have the same survivors, or no honest one in common.
- If the job requires DP, survivors may differ, so that one outage does not waste everyone's budget.
  The difference is a client's noisy total, which protects its records but not the total itself.

Which case applies follows from the job and the terms, which all members sign. It must never depend
on a client's own policy, because its shares unmask the values of its peers.

The implementation has tests for these attacks, but no external cryptographic review.

With distributed noise, nobody uploads unless m + ``spare_clients`` are ready, less one for each
client that was already exposed as faulty. If dropouts have used up this margin, the rest start over
as a smaller sum. If they are too few, the job stops with no budget spent. Once budget is spent, the
job no longer insists on spare clients, nor on the quorum within that sum.

In the code, start at :mod:`.terms` for the thresholds, and then read :mod:`.masking` and
:mod:`.sharing`.
"""
