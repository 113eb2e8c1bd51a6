"""The command for ``data_order/replaced.py``, which describes it."""

from data_order.replaced import main

if __name__ == "__main__":
    main()
