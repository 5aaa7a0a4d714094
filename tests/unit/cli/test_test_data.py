"""`join --test-data` refuses rows that the peer trains on."""

import pytest

from decentra.cli.joining.trainer_process import check_test_data
from decentra.config import PeerConfig
from decentra.errors import DataError
from tests.support.chats import chat, write_jsonl


def test_a_test_file_inside_the_training_folder_is_refused(tmp_path):
    train, test = (
        str(
            write_jsonl(tmp_path / f"{name}.jsonl", [chat(f"{name} {n}?", "yes") for n in range(5)])
        )
        for name in ("seen", "unseen")
    )
    check_test_data(PeerConfig(data=(train,), test_data=(test,), compare_alone=True))
    with pytest.raises(DataError, match="5 of the 5 rows of --test-data are also in --data"):
        check_test_data(PeerConfig(data=(str(tmp_path),), test_data=(test,), compare_alone=True))
