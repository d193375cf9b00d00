"""Grid search over scenario keys.

Start at :mod:`.runner`. :mod:`.points` expands the grid into one scenario per trial, and
:mod:`.curves` turns a sweep over epsilon into privacy-utility curves, and :mod:`.grid_curves`
any other. :mod:`.page` reports both alike.
"""
