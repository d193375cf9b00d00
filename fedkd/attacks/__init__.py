"""Inference attacks by a curious or hostile server, as pure functions of arrays.

These membership attacks query the teachers of a simulation:

- ``confidence``: Threshold the teacher's confidence in the true label (Yeom et al., 2018).
- ``open-set``: Multiply the probability of the true class by the client's open-set odds, if it
  sends them.
- ``cooperative-lira``: Compare that confidence with the other clients' teachers (Shi et al.;
  Carlini et al., 2022).
- ``distilled-lira``: Compare it with four shadow models distilled from the client's predictions.

In the following, the attacker has each candidate with its label, and knows two thirds of the
client's training set, but no candidate's membership. From these it computes a reference: a model
trained like the teacher, or the expected statistics.

- ``chosen-queries`` (public samples): Put the candidates in the transfer set, and thus in the
  open-set background. Multiply the odds by the probability of the label.
- ``reference-model`` (all predictions): Subtract the reference model's score (Watson et al., 2022).
- ``combined`` (public samples): A cross-validated logistic regression on both models' predictions,
  and on LELP's embeddings or subclasses.
- ``word-probes`` (public texts): Query single words, and compare those of each candidate with the
  reference model.
- ``distilled-copy`` (synthetic samples): Distill a model from the predictions, and threshold its
  confidence.
- ``anchored-update`` (anchored rounds without DP): Send the reference model as the student, then
  each teacher as the next student, for up to ten rounds, and measure how much they raise the
  label's probability. The server is assumed to recover each teacher from its replies. A teacher of
  another architecture starts anew, so it gets one round.
- ``class-sums`` (statistics): Test whether the unknown part of the sums deviates toward the
  candidate (Homer et al., 2008).
- ``counts`` (histograms and word counts): A Poisson likelihood ratio, in which one empty cell rules
  a candidate out.
- ``second-moments`` (gram matrices): Compare the candidate's leverage with that among the known
  samples.
- ``encoder-class-sums`` and ``encoder-second-moments``: The same attacks on the statistics of
  ``student.encoder``.

None of them forges a generator or crafts a student, as a hostile server could.

Start at :mod:`.membership` for the simplest attacks, and at :mod:`.scoring` for their metrics.
"""
