"""Secure aggregation: sum client predictions without revealing any individual contribution.

For N invited clients, the policy gives c colluders and at least m survivors, where m is raised if
necessary so that 2m − N > c and m ≥ c + 2. Every sum thus has h = m − c honest clients, which is
what each share of distributed noise assumes.

The masks follow Bonawitz et al. (2017), but the neighbor graph is sparse: clients exchange keys,
masks and Shamir shares only with a committee. Up to 128 clients, it is everyone, with threshold t =
m. Otherwise it is a sample that contains t colluders with probability below 2⁻⁸⁰. For 1,000 clients
it has 128 members and t = 97, so at most 31 of them may drop out, whatever ``max_dropout`` allows.

1. Keys. Clients check the terms (roster, c, m, and weights or noise) and sign them with new public
   keys.
2. Shares. They verify their neighbors' signatures and share their mask key and self-mask seed with
   the committee. A hash-based proof (Baghery, 2025) ties all shares to one polynomial, and a
   Schnorr proof ties that to the advertised key.
3. Verification. Committee members complain about invalid shares, and the accused dealer shows these
   to the server.
4. Participants. Clients sign the list of those who got this far.
5. Upload. They send their integers modulo 2³², plus a self-mask and one mask per participating
   neighbor. This spends the budget.
6. Survivors. They sign the list of clients who uploaded.
7. Unmasking. The committee reveals shares of each survivor's seed and each dropout's key.

A malicious server cannot unmask a smaller sum:

- It cannot choose the graph. Clients derive the committee from a hash of all invited names and node
  keys. A server that tries Q rosters captures a committee with probability at most Q · 2⁻⁸⁰.
- It cannot report different dropouts to different clients. A committee member needs m confirmations
  of its list. Any two groups of m share an honest client, who confirms only once. So nobody's seed
  and key are both revealed.
- It cannot cut the graph. The survivors must include t committee members, hence an honest one, and
  must all have confirmed the same participants. Every honest survivor has a secret mask with that
  member, so the masks cancel only in the sum over all of them.
- It gains nothing from inventing complaints. A dealer opens at most N − t shares, once. The 2t − N
  − 1 colluders that the confirmations withstand then still lack one. With a sampled committee it
  opens one share, and t is one higher for it.
- It cannot replay a session. It may start over only with fewer members, and only with clients that
  have not uploaded. They draw new secrets.

This variant has tests for these attacks, but no external cryptographic review.

With distributed noise, nobody uploads unless m + ``spare_clients`` are ready, less one for each
client that was already exposed as faulty. If dropouts have used up this margin, the rest start over
as a smaller sum. If they are too few, the job stops with no budget spent. Once budget is spent, the
job no longer insists on spare clients, nor on the quorum within that sum.

In the code, start at :mod:`.terms` for the thresholds and the committee, and then read
:mod:`.masking` and :mod:`.sharing`.
"""
