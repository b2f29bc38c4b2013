"""The workflows behind the setup commands. They report through their `Environment`, and raise BgplbError."""
