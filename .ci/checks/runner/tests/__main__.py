import unittest

from . import test_execution, test_selection, test_table

suite = unittest.TestSuite(unittest.defaultTestLoader.loadTestsFromModule(each) for each in (test_table, test_selection, test_execution))
raise SystemExit(not unittest.TextTestRunner(verbosity=2).run(suite).wasSuccessful())
