"""Class names are read as the same words in all their usual spellings."""

import pytest

from fedkd.data.class_overlap import names_as_words


@pytest.mark.parametrize(
    ("words", "spellings"),
    [
        (
            "atm fee",
            "ATMFee AtmFee atmFee ATM_FEE atm-fee atm.fee atm/fee Atm::Fee __label__atm_fee",
        ),
        ("top 10 hits", "Top10Hits top_10_hits top-10-hits TOP10_HITS"),
        ("book a flight", "BookAFlight"),
        ("broken urls", "BrokenURLs"),
        ("b2b sales", "B2BSales b2b-sales"),
        ("café öffnen", "CaféÖffnen CAFÉ_ÖFFNEN Cafe\u0301O\u0308ffnen"),
        ("отмена заказа", "ОтменаЗаказа"),
        ("खाता बंद", "खाता-बंद"),
        ("取消 保险", "取消/保险"),
    ],
)
def test_spellings_of_a_class_name_give_the_same_words(words, spellings):
    assert {names_as_words([name])[0] for name in spellings.split()} == {words}


def test_class_names_keep_their_signs_and_stay_distinct():
    names = ["-1", "1.5", "18-25", "<=50k", "c++", "a-", "_", "TopUp", "top_up"]
    assert names_as_words(names) == names
