"""The command for ``data_order/dealing.py``, which describes it."""

from data_order.dealing import main

if __name__ == "__main__":
    main()
