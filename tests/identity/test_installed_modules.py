"""Packages count as installed wherever an installer has put them."""

from fedscale.identity.modules import is_installed_module, is_users_file


def test_a_target_folder_may_hold_packages_and_user_code(tmp_path):
    record = tmp_path / "library-1.0.dist-info/RECORD"
    record.parent.mkdir()
    record.write_text("company/library/layers.py,sha256=x,1\nsingle.py,,\n\n../../bin/tool,,\n")
    for name in ("company/library/layers.py", "single.py"):
        assert not is_users_file(str(tmp_path / name))
    for name in ("mine.py", "company/mine.py", "project/single.py"):
        assert is_users_file(str(tmp_path / name))
    assert is_installed_module({"__name__": "company", "__path__": [str(tmp_path / "company")]})
