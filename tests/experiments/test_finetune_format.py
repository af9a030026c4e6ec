from experiments import finetune_format


def test_held_out_questions_are_not_trained_on_and_every_answer_has_the_format():
    train, held_out = map(dict, finetune_format.questions(20))
    assert len(held_out) == 20
    assert not train.keys() & held_out.keys()
    assert all(map(finetune_format.FORMAT.fullmatch, train.values()))
    assert not finetune_format.FORMAT.fullmatch('The answer is {"answer": 3}')
